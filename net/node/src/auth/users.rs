//! Parses user files and checks the credentials of clients.
//!
//! Names and passwords are padded to the same length. The time of a check depends only on the
//! length of what the client sent and on the number of users, so it does not reveal how much of a
//! password was correct.

use subtle::{Choice, ConstantTimeEq};

use crate::limits::{USER_LINE_BYTES_MAX, USERS_MAX};

/// The format of a user file.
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

/// The users of a file.
#[derive(Default)]
pub struct Users {
    users: Vec<User>,
}

struct User {
    name: Field,
    password: Field,
    format: UserFileFormat,
}

/// Up to [`USER_LINE_BYTES_MAX`] nonzero bytes, padded with zeros.
struct Field([u8; USER_LINE_BYTES_MAX + 1]);

impl Users {
    /// Parses the text of a user file.
    pub fn parse(text: &[u8], format: UserFileFormat) -> Result<Self, BadLine> {
        let mut users = Vec::new();
        for (at, line) in lines(text).enumerate() {
            let number = at + 1;
            if line.len() > USER_LINE_BYTES_MAX {
                return Err(BadLine::TooLong(number));
            }
            let Some(end) = line.iter().position(|&byte| byte == b':') else {
                match format {
                    UserFileFormat::Pairs => return Err(BadLine::Malformed(number)),
                    UserFileFormat::Fields => continue,
                }
            };
            if users.len() == USERS_MAX {
                return Err(BadLine::TooMany(number));
            }
            users.push(User {
                name: Field::of(&line[..end]),
                password: Field::of(&line[end + 1..]),
                format,
            });
        }
        Ok(Self { users })
    }

    /// Returns the number of users.
    pub fn count(&self) -> usize {
        self.users.len()
    }

    /// Whether there is a user with this name and password.
    pub fn admits(&self, name: &[u8], password: &[u8]) -> bool {
        let is_valid = |given: &[u8]| given.len() <= USER_LINE_BYTES_MAX && !given.contains(&0);
        if !is_valid(name) || !is_valid(password) {
            return false;
        }
        let mut is_found = Choice::from(0);
        for user in &self.users {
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

/// Splits the text into lines, which end with `\n`, `\r\n` or a zero byte. The last line needs no
/// terminator.
fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let text = text.strip_suffix(b"\n").unwrap_or(text);
    let lines = text.split(|&byte| byte == b'\n').filter(move |_| !text.is_empty());
    lines.map(|line| line.split(|&byte| byte == b'\r' || byte == 0).next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::{BadLine, UserFileFormat, Users};
    use crate::limits::{USER_LINE_BYTES_MAX, USERS_MAX};

    fn admits(text: &str, format: UserFileFormat, name: &str, password: &str) -> bool {
        let users = Users::parse(text.as_bytes(), format).unwrap();
        users.admits(name.as_bytes(), password.as_bytes())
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
        assert_eq!(parse("a:b\n\nc:d", UserFileFormat::Pairs), Err(BadLine::Malformed(2)));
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
