//! The server to which the clients send each key, as far as a flag or the keys themselves tell.

use std::cell::OnceCell;
use std::sync::{Arc, Mutex, PoisonError};

use ringcache_monitor::units::percent;

use super::leftovers::LeftoverReason;
use crate::error::Result;
use crate::fleet::{ClientList, KeyFilter, PlacementSample, Router};

/// The value of `--client-hashing` that assumes no library.
pub(super) const NO_HASHING: &str = "none";

pub(super) struct KeyOwners<'m> {
    named: Option<&'m str>,
    list: ClientList,
    router: OnceCell<Router>,
    sample: Arc<Mutex<PlacementSample>>,
    doubt: OnceCell<Option<LeftoverReason>>,
}

impl<'m> KeyOwners<'m> {
    pub fn new(named: Option<&'m str>, list: ClientList) -> Result<Self> {
        let router = named.filter(|name| *name != NO_HASHING).map(|name| list.router(name));
        let router = router.transpose()?.map(OnceCell::from).unwrap_or_default();
        Ok(Self { named, list, router, sample: Arc::default(), doubt: OnceCell::new() })
    }

    pub fn of(&self, key: &[u8]) -> Option<u16> {
        self.router.get().map(|route| route(key))
    }

    /// Returns `selects` for the listing of `server`, so that it also samples the selected keys.
    pub fn sampling(&self, server: u16, selects: &KeyFilter) -> KeyFilter {
        let (sample, selects) = (Arc::clone(&self.sample), Arc::clone(selects));
        Arc::new(move |key| {
            let add = || sample.lock().unwrap_or_else(PoisonError::into_inner).add(key, server);
            selects(key).then(add).is_some()
        })
    }

    /// Call it after a listing. The first one decides: it checks the named library, or looks for
    /// one. Returns the reason that the user must accept for keys on other servers, if there is
    /// one.
    pub fn judge(&self) -> Option<LeftoverReason> {
        *self.doubt.get_or_init(|| {
            let sample = self.sample.lock().unwrap_or_else(PoisonError::into_inner);
            if self.named.is_some_and(|it| it == NO_HASHING || sample.confirms(it, &self.list)) {
                return None;
            }
            let unconfirmed = self.named.and(Some(LeftoverReason::Misplaced));
            let Some(found) = sample.detect(&self.list) else { return unconfirmed };
            let finding = format!(
                "{} of the keys are where --client-hashing {} puts them, with --from in the \
                 order {}",
                percent(found.share),
                found.name,
                found.servers.join(" ")
            );
            if self.named.is_some() {
                tracing::warn!("{finding}; if the clients hash like that, use it");
                return unconfirmed;
            }
            tracing::info!("{finding}; assuming that (--client-hashing {NO_HASHING} does not)");
            _ = self.router.set(self.list.router_of(&found).ok()?);
            Some(LeftoverReason::Duplicates)
        })
    }
}
