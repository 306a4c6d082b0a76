//! The source that loads the rows of a query. With `split_by`, it reads ranges of that integer
//! column in parallel.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::Value;

use crate::change::version_now;
use crate::database::{Database, DatabaseConfig, Dialect, RowSink};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::pipeline::{PipelineContext, Source};
use crate::prefetch::{self, PartReader, PartSink, PartsPosition, PrefetchedSource};
use crate::rows::{RowFormat, RowMapper};

/// The preferred width of a range. There is at least one range per thread, and at most
/// [`RANGES_MAX`].
const RANGE_WIDTH: i128 = 250_000;
const RANGES_MAX: i128 = 256;

/// `type = "sql"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoadConfig {
    #[serde(flatten)]
    database: DatabaseConfig,
    query: String,
    #[serde(flatten)]
    format: RowFormat,
    split_by: Option<String>,
    parallel: Option<NonZeroU8>,
}

impl LoadConfig {
    /// Checks the query, and divides it into ranges. Only connecting has a timeout.
    pub(crate) async fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
        fills_cache: bool,
    ) -> Result<Box<dyn Source>> {
        if self.split_by.is_none() && self.parallel.is_some_and(|threads| threads.get() > 1) {
            return Err(Error::fatal("`parallel` needs `split_by`: an indexed integer column"));
        }
        let mut database = self.connect(cx.timeout).await?;
        let session = database.session();
        let mut planning = std::pin::pin!(self.plan(database.as_mut(), position));
        let position = loop {
            match tokio::time::timeout(cx.timeout, &mut planning).await {
                Ok(position) => break position?,
                Err(_) => prefetch::log_wait(cx, self.activity(session)).await,
            }
        };
        let bounds = Vec::deserialize(&position.plan).or_stop("invalid checkpoint")?;
        let load = Load {
            config: self.clone(),
            queries: self.queries(&bounds),
            timeout: cx.timeout,
            fills_cache,
            sessions: Mutex::default(),
        };
        Ok(PrefetchedSource::open(cx, load, prefetch::threads(self.parallel), position))
    }

    async fn connect(&self, timeout: Duration) -> Result<Box<dyn Database>> {
        with_timeout(timeout, "the database", self.database.connect(false)).await
    }

    /// Asks the server what `session` is doing, over another connection.
    async fn activity(&self, session: Option<u32>) -> Option<String> {
        let session = session?;
        let mut database = self.database.connect(false).await.ok()?;
        let activity = database.activity(session).await.ok()?;
        database.query("COMMIT").await.ok().and(activity)
    }

    async fn plan(
        &self,
        database: &mut dyn Database,
        position: Option<&Value>,
    ) -> Result<PartsPosition> {
        RowMapper::new(&self.format, &database.columns(&self.query).await?)?;
        // PostgreSQL only checks rights when it starts a query, and none of functions that a false
        // condition removes from the plan.
        let is_postgres = self.database.dialect()? == Dialect::Postgres;
        database
            .query(&self.select("*", if is_postgres { "true LIMIT 0" } else { "1 = 0" }))
            .await?;
        let position = match PartsPosition::parse(position)? {
            Some(saved) => saved,
            None => {
                let bounds = self.find_bounds(database).await?;
                PartsPosition::new(bounds[..].into(), self.queries(&bounds).len())
            }
        };
        database.query("COMMIT").await.map(|_| position)
    }

    fn select(&self, columns: &str, condition: &str) -> String {
        // The line end closes a comment at the end of the query.
        let query = self.query.trim_end().trim_end_matches(';');
        format!("SELECT {columns} FROM ({query}\n) AS loaded WHERE {condition}")
    }

    async fn find_bounds(&self, database: &mut dyn Database) -> Result<Vec<i64>> {
        let Some(column) = &self.split_by else { return Ok(Vec::new()) };
        let extremes = self.select(&format!("min({column}), max({column})"), "1 = 1");
        let extremes =
            database.query(&extremes).await.map_err(|error| error.context("`split_by`"))?;
        let Some(row) = extremes.first().filter(|row| row.get(0).is_some()) else {
            return Ok(Vec::new());
        };
        let parse = |at| row.text(at).parse().or_stop("`split_by` must be an integer column");
        // The first and the last range are open, so they include all larger numbers.
        let clamp = |number: i128| number.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        Ok(divide(clamp(parse(0)?), clamp(parse(1)?), prefetch::threads(self.parallel)))
    }

    /// Queries that together return every row once, even if it was inserted after the planning.
    fn queries(&self, bounds: &[i64]) -> Vec<String> {
        let (Some(column), Some(first), Some(last)) =
            (&self.split_by, bounds.first(), bounds.last())
        else {
            return vec![self.query.clone()];
        };
        let between = |pair: &[i64]| format!("{column} >= {} AND {column} < {}", pair[0], pair[1]);
        let mut conditions = vec![format!("{column} < {first}")];
        conditions.extend(bounds.windows(2).map(between));
        conditions.extend([format!("{column} >= {last}"), format!("{column} IS NULL")]);
        conditions.iter().map(|condition| self.select("*", condition)).collect()
    }
}

/// The values at which one range ends and the next one starts.
fn divide(min: i64, max: i64, threads: usize) -> Vec<i64> {
    let span = i128::from(max) - i128::from(min) + 1;
    let ranges = (span / RANGE_WIDTH).clamp(threads as i128, RANGES_MAX).min(span);
    (1..ranges).map(|range| (i128::from(min) + span * range / ranges) as i64).collect()
}

struct Load {
    config: LoadConfig,
    queries: Vec<String>,
    timeout: Duration,
    fills_cache: bool,
    /// The session of each range that is being read.
    sessions: Mutex<BTreeMap<usize, Option<u32>>>,
}

#[async_trait(?Send)]
impl PartReader for Load {
    async fn read(&self, sink: &mut PartSink) -> Result<()> {
        let query =
            self.queries.get(sink.part).ok_or("no such range").or_stop("invalid checkpoint")?;
        // Taken before the snapshot, so that everything newer than the rows has a higher version.
        let version = version_now();
        let (part, mut database) = (sink.part, self.config.connect(self.timeout).await?);
        self.sessions.lock().or_stop("a reading thread crashed")?.insert(part, database.session());
        let layout = (&self.config.format, &database.columns(query).await?[..]);
        database.scan(query, &mut RowSink::new(layout, version, self.fills_cache, sink)?).await?;
        self.sessions.lock().or_stop("a reading thread crashed")?.remove(&part);
        database.query("COMMIT").await.map(drop)
    }

    async fn activity(&self) -> Option<String> {
        let session = *self.sessions.lock().ok()?.first_key_value()?.1;
        self.config.activity(session).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_span_can_be_divided() {
        assert!(divide(7, 7, 4).is_empty());
        assert_eq!(divide(1, 100, 4), [26, 51, 76]);
        let bounds = divide(i64::MIN, i64::MAX, 255);
        assert!(bounds.len() == 255 && bounds.is_sorted());
    }
}
