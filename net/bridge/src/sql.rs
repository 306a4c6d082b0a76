//! Loads the rows of a query, and writes changes to a table, for PostgreSQL, MySQL and SQLite.
//!
//! `load` is the source and `table` is the target. `mysql` and `sqlite` adapt the libraries of
//! these databases to [`Database`].

mod load;
mod mysql;
mod mysql_url;
mod sqlite;
mod table;

pub(crate) use self::load::LoadConfig;
pub(crate) use self::table::TableConfig;
use crate::database::{Database, DatabaseConfig, Dialect};
use crate::error::Result;
use crate::postgres::PostgresConnection;

/// A load may rightly take long, so only limits in the URL's `options` apply to it.
const LIFT_POSTGRES_TIMEOUTS: &str = "SELECT set_config(name, '0', true) FROM pg_settings \
    WHERE name IN ('statement_timeout', 'transaction_timeout') AND source <> 'client'";

impl DatabaseConfig {
    /// Connects. Without `may_write`, this also starts a transaction that refuses every change, and
    /// has no time limit.
    async fn connect(&self, may_write: bool) -> Result<Box<dyn Database>> {
        let mut database: Box<dyn Database> = match self.dialect()? {
            Dialect::Postgres if may_write => {
                Box::new(PostgresConnection::open_primary(self).await?)
            }
            Dialect::Postgres => Box::new(PostgresConnection::open(self, &[]).await?),
            Dialect::Mysql => Box::new(mysql::connect(self, may_write).await?),
            Dialect::Sqlite => Box::new(sqlite::open(self, may_write)?),
        };
        if !may_write {
            let begin = match self.dialect()? {
                Dialect::Postgres => {
                    &format!("START TRANSACTION READ ONLY; {LIFT_POSTGRES_TIMEOUTS}")
                }
                Dialect::Mysql => "START TRANSACTION READ ONLY",
                Dialect::Sqlite => "BEGIN",
            };
            database.query(begin).await?;
        }
        Ok(database)
    }
}
