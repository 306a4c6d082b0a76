//! Loads the rows of a query, and writes changes to a table, for PostgreSQL, MySQL and SQLite.
//!
//! `load` is the source and `table` is the target. `mysql` and `sqlite` adapt the libraries of
//! these databases to [`Database`].

mod load;
mod mysql;
mod sqlite;
mod table;

pub(crate) use self::load::LoadConfig;
pub(crate) use self::table::TableConfig;
use crate::database::{Database, DatabaseConfig, Dialect};
use crate::error::Result;
use crate::postgres::PostgresConnection;

impl DatabaseConfig {
    /// Connects. Without `may_write`, this also starts a transaction that refuses every change.
    async fn connect(&self, may_write: bool) -> Result<Box<dyn Database>> {
        let mut database: Box<dyn Database> = match self.dialect()? {
            Dialect::Postgres => Box::new(PostgresConnection::open(self, &[]).await?),
            Dialect::Mysql => Box::new(mysql::connect(self).await?),
            Dialect::Sqlite => Box::new(sqlite::open(&self.url, may_write)?),
        };
        if !may_write {
            let is_sqlite = self.dialect()? == Dialect::Sqlite;
            database.query(if is_sqlite { "BEGIN" } else { "START TRANSACTION READ ONLY" }).await?;
        }
        Ok(database)
    }
}
