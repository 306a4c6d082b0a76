//! The optional fields for reads. They need format 4, because older nodes would ignore them.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 49 | settings | `read-lag`, in milliseconds |
//! | 50 | settings | `read-wait`, in milliseconds |

use std::time::Duration;

use crate::format::SettingFields;
use crate::timing::READ_WAIT_MAX;

const READ_LAG: u16 = 49;
const READ_WAIT: u16 = 50;

impl SettingFields {
    pub(crate) fn read_lag(&self) -> Duration {
        Duration::from_millis(self.number(READ_LAG).unwrap_or(0))
    }

    pub(crate) fn set_read_lag(&mut self, lag: Duration) {
        self.set_number(READ_LAG, (!lag.is_zero()).then_some(lag.as_millis() as u64));
    }

    pub(crate) fn read_wait(&self) -> Duration {
        self.number(READ_WAIT).map_or(READ_WAIT_MAX, Duration::from_millis)
    }

    pub(crate) fn set_read_wait(&mut self, wait: Duration) {
        self.set_number(READ_WAIT, (wait != READ_WAIT_MAX).then_some(wait.as_millis() as u64));
    }

    pub(crate) fn has_read_settings(&self) -> bool {
        self.get(READ_LAG).or(self.get(READ_WAIT)).is_some() || self.command_wait().is_some()
    }
}
