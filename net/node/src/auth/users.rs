//! Parses user files and checks the credentials of clients.
//!
//! Names and passwords are padded to the same length. The time of a check depends only on the
//! length of what the client sent and on the number of users, so it does not reveal how much of a
//! password was correct.

use ringcache_replication::credential_text::{is_comment, lines, to_utf8, trim};
use subtle::{Choice, ConstantTimeEq};

use crate::limits::{USER_LINE_BYTES_MAX, USERS_MAX};

/// The format of a user file. Both formats allow empty lines, and comments that start with `#`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserFileFormat {
    /// `-Y`: every line is `user:password`.
    Pairs,
    /// MEMCACHED_SASL_PWDB: `user:password`, or `user:password:` followed by any text. Lines
    /// without a colon are ignored.
    Fields,
}

/// Why a file was refused. The messages contain no part of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadLine {
    /// The line has no colon.
    #[error("line {0}: expected user:password")]
    Malformed(usize),
    /// The line exceeds [`USER_LINE_BYTES_MAX`].
    #[error("line {0}: longer than {USER_LINE_BYTES_MAX} bytes")]
    TooLong(usize),
    /// The file has more than [`USERS_MAX`] users.
    #[error("line {0}: more than {USERS_MAX} users")]
    TooMany(usize),
}

/// A line that may not mean what its author intended. The messages contain no part of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DoubtfulLine {
    /// The line has the form `#user:password`, which memcached reads as a user.
    #[error("line {0} is a comment, so the user in it cannot log in")]
    DisabledUser(usize),
    /// The line has no colon, which [`UserFileFormat::Fields`] allows.
    #[error("line {0} is ignored: expected user:password")]
    Ignored(usize),
    /// The password is followed by ` #`.
    #[error("line {0}: the # and the text after it are part of the password, not a comment")]
    TrailingComment(usize),
}

/// The users of a file.
#[derive(Default)]
pub struct Users {
    /// A line with blanks around its name or password has two entries: with and without them.
    logins: Vec<User>,
    count: usize,
    doubts: Vec<DoubtfulLine>,
}

struct User {
    name: Field,
    password: Field,
    format: UserFileFormat,
}

/// Up to [`USER_LINE_BYTES_MAX`] nonzero bytes, padded with zeros.
struct Field([u8; USER_LINE_BYTES_MAX + 1]);

impl Users {
    /// Parses a user file.
    pub fn parse(file: &[u8], format: UserFileFormat) -> Result<Self, BadLine> {
        let mut users = Self::default();
        for (number, line) in (1..).zip(lines(&to_utf8(file))) {
            // As in memcached, these bytes end the password.
            let line = line.split(|byte| matches!(byte, b'\r' | 0)).next().unwrap_or_default();
            match split_pair(line) {
                _ if trim(line).is_empty() => {}
                Some((name, _)) if is_comment(line) && !trim(name).contains(&b' ') => {
                    users.doubts.push(DoubtfulLine::DisabledUser(number));
                }
                _ if is_comment(line) => {}
                _ if trim(line).len() > USER_LINE_BYTES_MAX => {
                    return Err(BadLine::TooLong(number));
                }
                Some(_) if users.count == USERS_MAX => return Err(BadLine::TooMany(number)),
                Some((name, password)) => {
                    if password.windows(2).any(|pair| matches!(pair, [b' ' | b'\t', b'#'])) {
                        users.doubts.push(DoubtfulLine::TrailingComment(number));
                    }
                    users.add(name, password, format);
                }
                None if format == UserFileFormat::Pairs => return Err(BadLine::Malformed(number)),
                None => users.doubts.push(DoubtfulLine::Ignored(number)),
            }
        }
        Ok(users)
    }

    /// Blanks around a name or password are usually a mistake. But memcached counts them, so
    /// clients may send them.
    fn add(&mut self, name: &[u8], password: &[u8], format: UserFileFormat) {
        self.count += 1;
        // Trimming must not allow the empty password.
        let trimmed_password = match trim(password) {
            [] | [b':', ..] => password,
            trimmed => trimmed,
        };
        let mut forms = vec![(name, password), (trim(name), trimmed_password)];
        forms.dedup();
        forms.retain(|(name, password)| name.len().max(password.len()) <= USER_LINE_BYTES_MAX);
        self.logins.extend(forms.into_iter().map(|(name, password)| User {
            name: Field::of(name),
            password: Field::of(password),
            format,
        }));
    }

    /// Lets each user `name@host_name` of a SASL file log in as `name` too. Cyrus SASL appends the
    /// host's name to one without a realm, so memcached's files have that form.
    pub fn on_host(mut self, host_name: &str) -> Self {
        let short = |user: &User| {
            let name = user.name.0.split(|byte| *byte == 0).next()?;
            let name = name.strip_suffix(host_name.as_bytes())?.strip_suffix(b"@")?;
            let is_completed =
                user.format == UserFileFormat::Fields && !name.is_empty() && !name.contains(&b'@');
            is_completed.then(|| User {
                name: Field::of(name),
                password: Field(user.password.0),
                format: user.format,
            })
        };
        let more: Vec<User> = self.logins.iter().filter_map(short).collect();
        self.logins.extend(more);
        self
    }

    /// Returns the number of users.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the lines that deserve a warning.
    pub fn doubts(&self) -> &[DoubtfulLine] {
        &self.doubts
    }

    /// Whether there is a user with this name and password.
    pub fn admits(&self, name: &[u8], password: &[u8]) -> bool {
        let is_valid = |given: &[u8]| given.len() <= USER_LINE_BYTES_MAX && !given.contains(&0);
        if !is_valid(name) || !is_valid(password) {
            return false;
        }
        let mut is_found = Choice::from(0);
        for user in &self.logins {
            is_found |= user.name.is(name) & user.has_password(password);
        }
        is_found.into()
    }
}

impl User {
    fn has_password(&self, given: &[u8]) -> Choice {
        let is_equal = self.password.is(given);
        match self.format {
            UserFileFormat::Pairs => is_equal,
            UserFileFormat::Fields => {
                is_equal
                    | self.password.begins_with(given) & self.password.0[given.len()].ct_eq(&b':')
            }
        }
    }
}

impl Field {
    fn of(text: &[u8]) -> Self {
        let mut bytes = [0; USER_LINE_BYTES_MAX + 1];
        bytes[..text.len()].copy_from_slice(text);
        Self(bytes)
    }

    fn is(&self, given: &[u8]) -> Choice {
        self.begins_with(given) & self.0[given.len()].ct_eq(&0)
    }

    fn begins_with(&self, given: &[u8]) -> Choice {
        self.0[..given.len()].ct_eq(given)
    }
}

/// Splits a line at its first colon.
fn split_pair(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = line.iter().position(|&byte| byte == b':')?;
    Some((&line[..end], &line[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::{BadLine, DoubtfulLine, UserFileFormat, Users};
    use crate::limits::{USER_LINE_BYTES_MAX, USERS_MAX};

    fn admits(text: &str, format: UserFileFormat, name: &str, password: &str) -> bool {
        let users = Users::parse(text.as_bytes(), format).unwrap();
        users.admits(name.as_bytes(), password.as_bytes())
    }

    #[test]
    fn sasl_completes_a_name_with_that_of_this_host() {
        let users =
            |format| Users::parse(b"ann@here:a\nbob@there:b", format).unwrap().on_host("here");
        let sasl = users(UserFileFormat::Fields);
        assert!(sasl.admits(b"ann", b"a") && sasl.admits(b"ann@here", b"a"));
        assert!(!sasl.admits(b"ann", b"b") && !sasl.admits(b"bob", b"b"));
        assert!(!users(UserFileFormat::Pairs).admits(b"ann", b"a"));
    }

    #[test]
    fn name_and_password_must_match_completely() {
        for format in [UserFileFormat::Pairs, UserFileFormat::Fields] {
            for file in
                ["ann:secret\nbob:other", "ann:secret\r\nbob:other\r\n", "bob:other\nann:secret\n"]
            {
                assert!(admits(file, format, "ann", "secret"), "{file:?}");
                assert!(admits(file, format, "bob", "other"), "{file:?}");
                for (name, password) in [
                    ("ann", "other"),
                    ("ann", "secre"),
                    ("ann", "secrets"),
                    ("ann", ""),
                    ("an", "secret"),
                    ("anna", "secret"),
                    ("", "secret"),
                    ("", ""),
                    ("ann", "secret\0"),
                    ("ann\0", "secret"),
                    ("ann:secret", ""),
                ] {
                    assert!(
                        !admits(file, format, name, password),
                        "{file:?} {name:?} {password:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn the_format_decides_about_a_second_colon() {
        let file = "ann:secret:x:y";
        for (password, pairs, fields) in [
            ("secret", false, true),
            ("secret:x", false, true),
            ("secret:x:y", true, true),
            ("secret:", false, false),
            ("", false, false),
        ] {
            assert_eq!(admits(file, UserFileFormat::Pairs, "ann", password), pairs, "{password}");
            assert_eq!(admits(file, UserFileFormat::Fields, "ann", password), fields, "{password}");
        }
    }

    #[test]
    fn a_file_works_as_editors_save_it() {
        for format in [UserFileFormat::Pairs, UserFileFormat::Fields] {
            for file in [
                "\u{feff}ann:secret\r\nbob:other\r\n",
                "ann:secret\n\u{feff}bob:other\n",
                "ann:secret\rbob:other\r",
                "\u{feff}# users\n\n \t\nann:secret\n  # note: two\nbob:other\n\n",
                "  ann:secret \t\r\nbob : other\u{a0}",
            ] {
                let utf16 = format!("\u{feff}{file}");
                let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
                for bytes in [file.as_bytes(), &utf16] {
                    let users = Users::parse(bytes, format).unwrap();
                    assert!(users.admits(b"ann", b"secret"), "{file:?}");
                    assert!(users.admits(b"bob", b"other"), "{file:?}");
                    assert_eq!((users.count(), users.doubts()), (2, &[][..]), "{file:?}");
                }
            }
        }
    }

    #[test]
    fn blanks_in_a_password_keep_their_meaning() {
        for format in [UserFileFormat::Pairs, UserFileFormat::Fields] {
            assert!(admits("ann: se cret \n", format, "ann", " se cret "));
            assert!(!admits("ann:se cret\n", format, "ann", "secret"));
            assert!(!admits("ann:secret\n", format, "ann", "secret "));
            assert!(!admits("ann: \n", format, "ann", "") && !admits("ann: :x", format, "ann", ""));
        }
    }

    #[test]
    fn doubtful_lines_are_reported() {
        let file = b"#old:pw\nann secret\nbob:other # the boss\ncat:#1\n";
        let users = Users::parse(file, UserFileFormat::Fields).unwrap();
        assert!(!users.admits(b"#old", b"pw") && !users.admits(b"old", b"pw"));
        assert!(users.admits(b"bob", b"other # the boss") && users.admits(b"cat", b"#1"));
        use DoubtfulLine::{DisabledUser, Ignored, TrailingComment};
        assert_eq!(users.doubts(), [DisabledUser(1), Ignored(2), TrailingComment(3)]);
    }

    #[test]
    fn an_empty_file_has_no_users() {
        for format in [UserFileFormat::Pairs, UserFileFormat::Fields] {
            assert_eq!(Users::parse(b"", format).unwrap().count(), 0);
            assert!(!admits("", format, "", ""));
        }
        assert!(!Users::default().admits(b"", b""));
    }

    #[test]
    fn the_number_of_an_invalid_line_is_reported() {
        let parse =
            |text: &str, format| Users::parse(text.as_bytes(), format).map(|users| users.count());
        assert_eq!(parse("a:b\nnothing\n", UserFileFormat::Pairs), Err(BadLine::Malformed(2)));
        assert_eq!(parse("a:b\n\n# c\nd", UserFileFormat::Pairs), Err(BadLine::Malformed(4)));
        assert_eq!(parse("# a file\n\na:b\n", UserFileFormat::Fields), Ok(1));
        let long = format!("a:b\nc:{}", "x".repeat(USER_LINE_BYTES_MAX - 1));
        assert_eq!(parse(&long, UserFileFormat::Pairs), Err(BadLine::TooLong(2)));
        assert_eq!(parse(&long[..long.len() - 1], UserFileFormat::Pairs), Ok(2));
        let many = "a:b\n".repeat(USERS_MAX + 1);
        assert_eq!(parse(&many, UserFileFormat::Fields), Err(BadLine::TooMany(USERS_MAX + 1)));
        assert_eq!(parse(&many[4..], UserFileFormat::Fields), Ok(USERS_MAX));
    }

    #[test]
    fn long_names_and_passwords_are_compared_completely() {
        let (name, password) = ("n".repeat(100), "p".repeat(USER_LINE_BYTES_MAX - 101));
        let file = format!("{name}:{password}");
        assert!(admits(&file, UserFileFormat::Pairs, &name, &password));
        assert!(!admits(&file, UserFileFormat::Pairs, &name, &password[1..]));
        assert!(!admits(&file, UserFileFormat::Pairs, &name, &"p".repeat(1000)));
    }
}
