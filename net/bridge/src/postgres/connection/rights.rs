//! Finds the rights that writes to PostgreSQL would lack, without changing anything.

use postgres_protocol::escape::escape_literal;

use super::PostgresConnection;
use crate::database::{Database, GRANT_RIGHT};
use crate::error::{Error, Result};
use crate::rows::Row;

impl PostgresConnection {
    /// Preparing a statement checks no rights, but planning it does.
    pub(super) async fn check_plan(&mut self, statement: &str) -> Result<()> {
        let first_word =
            statement.split(|letter: char| !letter.is_alphabetic()).find(|word| !word.is_empty());
        let has_plan = ["INSERT", "UPDATE", "DELETE", "MERGE", "SELECT", "WITH"]
            .contains(&first_word.unwrap_or_default().to_uppercase().as_str());
        self.columns(statement).await?;
        if !has_plan {
            return Ok(());
        }
        let (mut nulls, mut plan) = (Row::default(), String::new());
        self.parameter_types.iter().for_each(|_| nulls.push_null());
        self.columns(&format!("EXPLAIN (VERBOSE) {statement}")).await?;
        self.start_each(&[nulls], 0).await?;
        // A refusal of the NULLs says nothing about real data.
        let _ = self.read_result(|line| plan += line.text(0)).await?;
        // The sequence of a `serial` column is only checked when it is used.
        let calls = plan.split("nextval('").skip(1).filter_map(|call| call.split_once('\''));
        for (name, _) in calls.filter(|(_, after)| after.starts_with("::regclass")) {
            let literal = escape_literal(name);
            let query = format!("SELECT WHERE has_sequence_privilege({literal}, 'USAGE, UPDATE')");
            if self.query(&query).await?.is_empty() {
                return Err(Error::denied(format!("no USAGE ON SEQUENCE {name}: {GRANT_RIGHT}")));
            }
        }
        Ok(())
    }

    /// Checks that the user may create `table` in its schema.
    pub(super) async fn check_schema(&mut self, table: &str) -> Result<()> {
        let query = format!(
            "SELECT schema, has_schema_privilege(schema, 'CREATE') FROM parse_ident({}) AS parts, \
             coalesce(parts[cardinality(parts) - 1], current_schema()) AS schema",
            escape_literal(table)
        );
        let row = self.query(&query).await?.pop().unwrap_or_default();
        match (row.text(0), row.text(1)) {
            (_, "true") => Ok(()),
            ("", _) => Err(Error::fatal("the user can use no schema of `search_path`: name one")),
            (schema, _) => {
                Err(Error::denied(format!("no CREATE ON SCHEMA {schema}: {GRANT_RIGHT}")))
            }
        }
    }
}
