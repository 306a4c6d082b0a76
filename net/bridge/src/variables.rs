//! Environment variables in settings and arguments.

/// Replaces `${NAME}` with an environment variable, and `$${` with `${`.
pub(crate) fn expand(mut text: &str) -> Result<String, String> {
    let mut expanded = String::new();
    while let Some((before, after)) = text.split_once("${") {
        expanded += before;
        if before.ends_with('$') {
            expanded.push('{');
            text = after;
            continue;
        }
        let (name, rest) = after.split_once('}').ok_or("`${` without `}`")?;
        expanded += &std::env::var(name).map_err(|_| format!("set the variable {name}"))?;
        text = rest;
    }
    Ok(expanded + text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_expanded() {
        assert_eq!(expand("$1 ${CARGO_PKG_NAME} $${a}").unwrap(), "$1 ringcache-bridge ${a}");
        assert_eq!(expand("${NOT_SET}").unwrap_err(), "set the variable NOT_SET");
    }
}
