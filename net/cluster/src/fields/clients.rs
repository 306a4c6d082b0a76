//! The optional fields for clients that hash. The first two need format 5.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 68 | settings | `--client-hashing`, a space, and the first `client-servers` |
//! | 69 | settings | `client-servers`: addresses with commas between them |
//! | 70 | heartbeats | the sender's forwarded and executed commands per second, a word each |

use crate::format::{HeartbeatFields, SettingFields};

const SLOT_RULE: u16 = 68;
const CLIENT_SERVERS: u16 = 69;
const FORWARDING: u16 = 70;

impl SettingFields {
    /// The text of the cluster's [`SlotRule`](crate::SlotRule).
    pub fn slot_rule(&self) -> Option<&str> {
        str::from_utf8(self.get(SLOT_RULE)?).ok()
    }

    /// The name of the client in that rule.
    pub fn client_hashing(&self) -> Option<&str> {
        self.slot_rule()?.split(' ').next()
    }

    pub(crate) fn set_slot_rule(&mut self, name: &str, servers: &str) {
        self.set(SLOT_RULE, Some(format!("{name} {servers}").as_bytes()));
    }

    /// The clients' present list.
    pub fn client_servers(&self) -> Option<&str> {
        str::from_utf8(self.get(CLIENT_SERVERS)?).ok()
    }

    pub(crate) fn set_client_servers(&mut self, list: Option<&str>) {
        self.set(CLIENT_SERVERS, list.map(str::as_bytes));
    }
}

impl HeartbeatFields {
    pub(crate) fn forwarding(&self) -> [u64; 2] {
        self.rows(FORWARDING).next().unwrap_or_default()
    }

    pub(crate) fn set_forwarding(&mut self, rates: [u64; 2]) {
        self.set_rows(FORWARDING, [rates].into_iter());
    }
}
