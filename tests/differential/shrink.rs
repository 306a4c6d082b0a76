//! Reduces a difference to the few commands that cause it, by leaving out smaller and smaller parts
//! of the history.

use crate::commands::Command;
use crate::replies::printable;

/// Maximum number of replays. Each starts with an empty cache.
const REPLAYS_MAX: usize = 400;

/// A short part of `history` for which `differs` still finds a difference. Returns the whole
/// history if the difference does not occur again.
pub fn shrink(
    history: Vec<Command>,
    differs: impl Fn(&[Command]) -> Option<String>,
) -> Vec<Command> {
    let mut replays = 0;
    let mut still_differs = |commands: &[Command]| {
        replays += 1;
        replays <= REPLAYS_MAX && differs(commands).is_some()
    };
    let mut kept = match shortest_suffix(&history, &mut still_differs) {
        Some(end) => end.to_vec(),
        None => return history,
    };
    let mut part = kept.len().div_ceil(2);
    while part > 0 {
        let mut at = 0;
        while at < kept.len() {
            let without: Vec<Command> = kept[..at]
                .iter()
                .chain(kept[(at + part).min(kept.len())..].iter())
                .cloned()
                .collect();
            if !without.is_empty() && still_differs(&without) {
                kept = without;
            } else {
                at += part;
            }
        }
        part /= 2;
    }
    kept
}

/// Lists the commands, at most the last sixty, and the difference that they cause.
pub fn listing(commands: &[Command], differs: impl Fn(&[Command]) -> Option<String>) -> String {
    const LISTED_MAX: usize = 60;
    let first = commands.len().saturating_sub(LISTED_MAX);
    let lines: Vec<String> = commands[first..]
        .iter()
        .map(|command| format!("  {}", printable(&command.bytes)))
        .collect();
    let difference = differs(commands)
        .unwrap_or_else(|| "it does not occur again with an empty cache".to_owned());
    format!("{}\n{difference}", lines.join("\n"))
}

fn shortest_suffix<'a>(
    history: &'a [Command],
    still_differs: &mut impl FnMut(&[Command]) -> bool,
) -> Option<&'a [Command]> {
    let mut length = 200;
    loop {
        let end = &history[history.len().saturating_sub(length)..];
        if still_differs(end) {
            return Some(end);
        }
        if length >= history.len() {
            return None;
        }
        length *= 4;
    }
}
