//! Executes `-r`.

use ringcache_uring::sys::{self, Resource};

use super::ServeError;

pub(super) fn allow() -> Result<(), ServeError> {
    let most = sys::limit(Resource::CoreDump).hard;
    sys::raise_limit(Resource::CoreDump, u64::MAX)
        .or_else(|_| sys::raise_limit(Resource::CoreDump, most))
        .map_err(|source| ServeError::System { what: "failed to allow core dumps", source })?;
    Ok(())
}
