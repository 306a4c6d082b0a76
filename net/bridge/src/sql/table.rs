//! A table as the target of a pipeline (write-behind). Each write is one transaction.

use async_trait::async_trait;
use serde::Deserialize;

use crate::change::{Action, Change, Condition, Rejection, version_now};
use crate::database::{Database, DatabaseConfig, Dialect, StatementResult};
use crate::error::{Error, ErrorContext, Result};
use crate::json::DROP_CAUSES;
use crate::pipeline::{PipelineContext, Target, WriteOutcome};
use crate::rows::{CellKind, Row, find_columns};
use crate::template::Template;

/// The fields that a statement can use, in the order of [`fields_of`]. All but the key have a
/// column of the same name. MySQL needs the version last, because it assigns from left to right.
const FIELDS: [&str; 5] = ["key", "value", "flags", "expires", "version"];

/// `type = "sql"` as a target.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TableConfig {
    #[serde(flatten)]
    database: DatabaseConfig,
    /// A table in the standard layout, named as in SQL.
    table: Option<String>,
    /// Statements that replace the standard one.
    set: Option<Template>,
    delete: Option<Template>,
}

impl TableConfig {
    /// The maximum number of changes per transaction. It is small because each change can cost a
    /// round trip, and a refused change several.
    pub(crate) const TRANSACTION_CHANGES_MAX: usize = 256;

    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Target>> {
        let dialect = self.database.dialect()?;
        let standard = self.table.as_ref().map(|table| Template::try_from(upsert(table, dialect)));
        let standard = standard.transpose().or_stop("`table`")?;
        let [Some(set), Some(delete)] =
            [&self.set, &self.delete].map(|own| own.as_ref().or(standard.as_ref()))
        else {
            return Err(Error::fatal("set `table`, or both statements `set` and `delete`"));
        };
        let (set, delete) = (Statement::new(set, dialect)?, Statement::new(delete, dialect)?);
        let exists = self.prepare_table(cx).await?;
        let mut database = self.database.connect(true).await?;
        for statement in [&set, &delete] {
            match database.check_rights(&statement.text).await {
                // MySQL reports a missing right before a missing table.
                Err(error) if exists || error.is_denied() => return Err(error),
                _ => {}
            }
        }
        if dialect == Dialect::Mysql {
            warn_if_read_only(database.as_mut(), cx).await?;
            if let Some(table) = self.table.as_ref().filter(|_| exists && self.set.is_none()) {
                warn_about_key(database.as_mut(), table, cx).await?;
            }
        }
        let begin = match dialect {
            // An error at the commit would not count as bad data.
            Dialect::Postgres => "BEGIN; SET CONSTRAINTS ALL IMMEDIATE",
            Dialect::Mysql | Dialect::Sqlite => "BEGIN",
        };
        Ok(Box::new(TableTarget { cx: cx.clone(), begin, database, set, delete }))
    }

    /// Creates the table if it is missing. Returns `false` if a dry run has left it missing.
    async fn prepare_table(&self, cx: &PipelineContext) -> Result<bool> {
        let Some(table) = &self.table else { return Ok(true) };
        // `IF NOT EXISTS` alone would need the right to create tables even if this one exists.
        let probe = format!("SELECT * FROM {table} WHERE 1 = 0");
        let missing = match self.database.connect(true).await?.columns(&probe).await {
            Err(error) if error.is_transient() => return Err(error),
            // The check of the statements names all the rights that they need.
            Err(error) if !error.is_denied() => error,
            _ => return Ok(true),
        };
        let create = create_table(table, self.database.dialect()?);
        let mut database = self.database.connect(true).await?;
        let context = |error: Error| error.context(format!("cannot create the table {table}"));
        if cx.dry_run {
            database.check_creation(table, &create).await.map_err(context)?;
            tracing::warn!("{}: {missing}; a run will try to create the table", cx.name);
            return Ok(false);
        }
        database.query(&create).await.map(|_| true).map_err(context)
    }
}

/// This is no error, because privileged users of MySQL can still write.
async fn warn_if_read_only(database: &mut dyn Database, cx: &PipelineContext) -> Result<()> {
    let setting = database.query("SELECT @@read_only").await?.pop().unwrap_or_default();
    if !matches!(setting.text(0), "0" | "OFF") {
        tracing::warn!("{}: MySQL is read-only: `url` must lead to the primary", cx.name);
    }
    Ok(())
}

/// MySQL accepts the standard statement even if the key column does not identify a row.
async fn warn_about_key(
    database: &mut dyn Database,
    table: &str,
    cx: &PipelineContext,
) -> Result<()> {
    let query = format!("SHOW FULL COLUMNS FROM {table} LIKE 'cache_key'");
    let Some(column) = database.query(&query).await?.pop() else { return Ok(()) };
    let (collation, index) = (column.text(2), column.text(4));
    let warn = |problem, remedy| {
        tracing::warn!("{}: {table}.cache_key {problem}: ALTER TABLE {table} {remedy}", cx.name);
    };
    if index.is_empty() {
        warn("is not unique, so each change adds a row", "ADD UNIQUE (cache_key)");
    }
    if collation.ends_with("_ci") {
        warn("ignores case, so keys can overwrite each other", "MODIFY cache_key varbinary(250)");
    }
    Ok(())
}

fn create_table(table: &str, dialect: Dialect) -> String {
    let (key, value) = match dialect {
        Dialect::Postgres => ("bytea", "bytea"),
        Dialect::Mysql => ("varbinary(250)", "longblob"),
        Dialect::Sqlite => ("blob", "blob"),
    };
    format!(
        "CREATE TABLE IF NOT EXISTS {table} (cache_key {key} PRIMARY KEY, value {value}, \
         flags bigint NOT NULL, expires bigint NOT NULL, version bigint NOT NULL)"
    )
}

/// The standard statement. A delete leaves a row without a value, which keeps its version.
fn upsert(table: &str, dialect: Dialect) -> String {
    let row =
        format!("(cache_key, {}) VALUES ({{{}}})", FIELDS[1..].join(", "), FIELDS.join("}, {"));
    let assign = |name: &&str| match dialect {
        Dialect::Mysql => {
            format!("{name} = IF(version <= VALUES(version), VALUES({name}), {name})")
        }
        Dialect::Postgres | Dialect::Sqlite => format!("{name} = excluded.{name}"),
    };
    let assignments = FIELDS[1..].iter().map(assign).collect::<Vec<_>>().join(", ");
    match dialect {
        Dialect::Mysql => {
            format!("INSERT INTO {table} {row} ON DUPLICATE KEY UPDATE {assignments}")
        }
        Dialect::Postgres | Dialect::Sqlite => format!(
            "INSERT INTO {table} AS present {row} ON CONFLICT (cache_key) \
             DO UPDATE SET {assignments} WHERE present.version <= excluded.version"
        ),
    }
}

#[derive(PartialEq)]
struct Statement {
    text: String,
    /// The index in [`FIELDS`] of each parameter.
    fields: Vec<usize>,
}

impl Statement {
    fn new(template: &Template, dialect: Dialect) -> Result<Self> {
        let fields = find_columns(template.fields(), &FIELDS.map(String::from))?;
        Ok(Self { text: template.statement(|number| dialect.parameter(number)), fields })
    }
}

struct TableTarget {
    cx: PipelineContext,
    begin: &'static str,
    database: Box<dyn Database>,
    set: Statement,
    delete: Statement,
}

#[async_trait(?Send)]
impl Target for TableTarget {
    async fn write(&mut self, changes: &[Change]) -> Result<WriteOutcome> {
        let expired = changes.iter().filter(|change| change.cause == Some("expired")).count();
        self.cx.progress.update(|counts| counts.expired += expired as u64);
        if changes.iter().any(|change| change.action == Action::Clear) {
            let name = &self.cx.name;
            tracing::warn!("{name}: the cache was flushed: the table may lack its last changes");
        }
        let changes: Vec<_> = changes.iter().filter(|change| affects_table(change)).collect();
        let mut outcome = WriteOutcome::default();
        // Bisect a refused transaction to isolate the changes with bad data.
        let mut pending = vec![&changes[..]];
        while let Some(changes) = pending.pop().filter(|changes| !changes.is_empty()) {
            match (self.transact(changes).await?, changes) {
                (Ok(()), _) => {}
                (Err(reason), [change]) => {
                    outcome.rejected.push(Rejection::key(&change.key, reason))
                }
                (Err(_), _) => {
                    let (earlier, later) = changes.split_at(changes.len() / 2);
                    pending.extend([later, earlier]);
                }
            }
        }
        Ok(outcome)
    }
}

impl TableTarget {
    async fn transact(&mut self, changes: &[&Change]) -> Result<StatementResult> {
        let statement_of = |change: &Change| {
            if change.action == Action::Delete { &self.delete } else { &self.set }
        };
        self.database.query(self.begin).await?;
        for run in changes.chunk_by(|one, next| statement_of(one) == statement_of(next)) {
            let Statement { text, fields } = statement_of(run[0]);
            let rows: Vec<_> = run.iter().map(|change| fields_of(change).select(fields)).collect();
            if let Err(reason) = self.database.execute(text, &rows).await? {
                return self.database.query("ROLLBACK").await.map(|_| Err(reason));
            }
        }
        self.database.query("COMMIT").await.map(|_| Ok(()))
    }
}

/// Whether `change` is written. Rows stay in the table if the cache has only dropped its copy: by
/// expiry, eviction, a failed `set` or a flush.
fn affects_table(change: &Change) -> bool {
    match change.action {
        Action::Set { .. } => true,
        Action::Delete => !change.cause.is_some_and(|cause| DROP_CAUSES.contains(&cause)),
        Action::Clear => false,
    }
}

fn fields_of(change: &Change) -> Row {
    let mut row = Row::default();
    row.push(CellKind::Binary, &change.key);
    let (flags, expires) = if let Action::Set { value, flags, expires } = &change.action {
        row.push(CellKind::Binary, value);
        (*flags, *expires)
    } else {
        row.push_null();
        (0, 0)
    };
    let version = match change.condition {
        Condition::Version(version) => version,
        Condition::IfAbsent => 0,
        Condition::Always | Condition::Newest | Condition::Unchanged(_) => version_now(),
    };
    for number in [flags.into(), expires.into(), version] {
        row.push(CellKind::Json, itoa::Buffer::new().format(number).as_bytes());
    }
    row
}
