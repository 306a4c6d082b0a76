//! The optional field for sites. It needs format 4, because older nodes would ignore it.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 52 | settings | `site` |

use crate::format::SettingFields;

const SITE: u16 = 52;
/// Versions have six bits for the number of a site, and 0 means none.
pub(crate) const SITE_MAX: u8 = 63;

impl SettingFields {
    /// The number that tells the writes of this cluster from those of other sites.
    pub fn site(&self) -> Option<u8> {
        u8::try_from(self.number(SITE)?).ok().filter(|site| (1..=SITE_MAX).contains(site))
    }

    pub(crate) fn set_site(&mut self, site: Option<u8>) {
        self.set_number(SITE, site.map(u64::from));
    }
}

/// In the heartbeats of a site: the sender's Unix time, in seconds.
const UNIX_SECONDS: u16 = 67;

impl super::HeartbeatFields {
    pub(crate) fn unix_seconds(&self) -> Option<u64> {
        self.number(UNIX_SECONDS)
    }

    pub(crate) fn set_unix_seconds(&mut self, seconds: Option<u64>) {
        self.set_number(UNIX_SECONDS, seconds);
    }
}
