//! Runs the statements of a restore on the active node, each with only the rights of its object's owner.
//!
//! Nearly any statement can run a user's code: loading a row evaluates checks and generated columns, and even parsing
//! a constant can evaluate a domain's constraint. `SET ROLE` is no protection, as that code can reset the role. So the
//! statements are queued, and run by the query of a materialized view that belongs to the owner. PostgreSQL refreshes
//! such a view as a security-restricted operation: the code cannot change the role, and can leave behind no setting,
//! temporary table, held cursor or deferred trigger for the superuser's session to run.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use hasup_postgres::client::TextRows;
use uuid::Uuid;

use super::RestoreError;
use super::sql_text::{quote_name, quote_text};

/// The start of the names of the schemas and databases that exist only during a restore.
pub(crate) const STAGING_PREFIX: &str = "hasup_restoring_";
/// Each run of the queue holds a few locks until the transaction ends, so runs are large.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Each statement locks its objects, and the server's lock table is small.
const QUEUE_STATEMENTS_MAX: usize = 200;
/// The settings under which `pg_dump`'s text means what it meant in the copy. Rows stay out of the server's log.
const SESSION_SETUP: &str = "\
set search_path = pg_catalog, pg_temp; set statement_timeout = 0; set client_connection_check_interval = '1s';
set check_function_bodies = off; set xmloption = content; set array_nulls = on; set transform_null_equals = off;
set datestyle = iso; set intervalstyle = postgres; set lc_monetary = 'C'; set quote_all_identifiers = off;
set log_statement = none; set log_min_duration_statement = -1; set log_min_error_statement = panic";

/// The way to superuser sessions on the active node's PostgreSQL.
pub(crate) trait ClusterSql: Send + Sync {
    /// Opens the session `id`.
    fn open<'a>(&'a self, id: &'a str, database: &'a str) -> BoxFuture<'a, Result<(), RestoreError>>;
    /// Runs statements, and returns their rows.
    fn run<'a>(&'a self, id: &'a str, sql: &'a str) -> BoxFuture<'a, Result<TextRows, RestoreError>>;
    /// Closes the session, which rolls its transaction back.
    fn close<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ()>;
    /// Refuses if the active node's disk cannot take `bytes`.
    fn require_space(&self, bytes: u64) -> BoxFuture<'_, Result<(), RestoreError>>;
}

/// A superuser session on the active node.
pub(super) struct ClusterSession<'a> {
    cluster: &'a dyn ClusterSql,
    id: String,
}

impl<'a> ClusterSession<'a> {
    pub(super) async fn open(cluster: &'a dyn ClusterSql, database: &str) -> Result<Self, RestoreError> {
        let session = Self { cluster, id: Uuid::new_v4().simple().to_string() };
        cluster.open(&session.id, database).await?;
        session.run(SESSION_SETUP).await?;
        Ok(session)
    }

    /// Opens a session in a database that every cluster has.
    pub(super) async fn open_maintenance(cluster: &'a dyn ClusterSql) -> Result<Self, RestoreError> {
        match Self::open(cluster, "postgres").await {
            Err(_) => Self::open(cluster, "template1").await,
            opened => opened,
        }
    }

    pub(super) async fn run(&self, sql: &str) -> Result<TextRows, RestoreError> {
        self.cluster.run(&self.id, sql).await
    }

    /// Runs a query, and returns all its values that are not null, row by row.
    pub(super) async fn values(&self, sql: &str) -> Result<Vec<String>, RestoreError> {
        Ok(self.run(sql).await?.into_iter().flatten().flatten().collect())
    }

    /// Commits the transaction that makes `name` visible.
    pub(super) async fn commit(&self, name: &str) -> Result<(), RestoreError> {
        match self.run("commit").await {
            Err(RestoreError::Disconnected(_)) => Err(RestoreError::UnknownOutcome(name.to_owned())),
            other => other.map(drop),
        }
    }

    pub(super) async fn close(self) {
        self.cluster.close(&self.id).await;
    }
}

/// A privilege that creating an object needs, but owning it does not, as when an administrator has created it. It is
/// granted only while the statement runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loan {
    UseSchema(String),
    CreateInSchema(String),
    CreateInTablespace(String),
    /// A privilege on a table, with the table's name as SQL.
    Table(&'static str, String),
    /// The execution of a trigger function, with its signature as SQL.
    Execute(String),
}

impl Loan {
    /// Returns the query for whether `role` has the privilege, and the privilege as `GRANT` names it.
    fn sql(&self, role: &str) -> (String, String) {
        let (privilege, kind, name, quoted) = match self {
            Self::UseSchema(name) => ("usage", "schema", name, quote_name(name)),
            Self::CreateInSchema(name) => ("create", "schema", name, quote_name(name)),
            Self::CreateInTablespace(name) => ("create", "tablespace", name, quote_name(name)),
            Self::Table(privilege, name) => (*privilege, "table", name, name.clone()),
            Self::Execute(name) => ("execute", "function", name, name.clone()),
        };
        // Revoking a privilege on a table would also revoke those on its columns.
        let object = if kind == "table" { "any_column" } else { kind };
        let check =
            format!("select has_{object}_privilege({}, {}, '{privilege}');", quote_text(role), quote_text(name));
        (check, format!("{privilege} on {kind} {quoted}"))
    }
}

/// The rights with which a statement runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Rights {
    /// Only for statements that evaluate no expression.
    Superuser,
    Owner {
        role: String,
        loans: BTreeSet<Loan>,
    },
}

/// A statement of a restore.
#[derive(Debug, Clone)]
pub(super) struct Statement {
    /// The object, for error messages.
    pub(super) label: String,
    pub(super) sql: String,
    pub(super) rights: Rights,
    /// Whether the statement adds an object to its schema. Indexes and constraints do not count.
    pub(super) adds_object: bool,
}

/// The queue of statements in one session.
pub(super) struct Sandbox<'a> {
    session: &'a ClusterSession<'a>,
    schema: String,
    /// The rights of all queued statements.
    rights: Rights,
    /// The rows for the queue that are not sent yet.
    unsent: String,
    statements: usize,
    bytes: usize,
    new_objects: usize,
}

impl<'a> Sandbox<'a> {
    /// Creates the queue, and a schema for the function that runs it.
    pub(super) async fn create(session: &'a ClusterSession<'a>) -> Result<Self, RestoreError> {
        let schema = format!("{STAGING_PREFIX}{}", session.id);
        let setup = format!(
            "create schema {schema};
             create temporary table hasup_queue (position int primary key, label text, statement text);
             alter table pg_temp.hasup_queue alter statement set storage external;
             grant select on pg_temp.hasup_queue to public;
             create function {schema}.run() returns boolean language plpgsql
             set search_path = pg_catalog, pg_temp as $$
             declare object text; command text; detail text;
             begin
                 for number in 1 .. (select count(*) from pg_temp.hasup_queue) loop
                     select label, statement into object, command from pg_temp.hasup_queue where position = number;
                     execute command;
                 end loop;
                 return true;
             exception when others then
                 get stacked diagnostics detail = pg_exception_detail;
                 raise exception 'could not restore %: %', object, concat_ws('. ', sqlerrm, nullif(detail, ''));
             end $$;
             grant execute on function {schema}.run() to public"
        );
        session.run(&setup).await?;
        let rights = Rights::Superuser;
        Ok(Self { session, schema, rights, unsent: String::new(), statements: 0, bytes: 0, new_objects: 0 })
    }

    /// Returns a name that no other restore uses.
    pub(super) fn unique_name(&self) -> &str {
        &self.schema
    }

    /// Queues a statement. Its error may be returned by a later call.
    pub(super) async fn push(&mut self, statement: Statement) -> Result<(), RestoreError> {
        if statement.rights != self.rights || self.bytes >= QUEUE_BYTES_MAX || self.statements >= QUEUE_STATEMENTS_MAX {
            self.flush().await?;
            self.rights = statement.rights;
        }
        self.statements += 1;
        self.bytes += statement.sql.len();
        self.new_objects += usize::from(statement.adds_object);
        let (label, sql) = (quote_text(&statement.label), quote_text(&statement.sql));
        self.unsent += &format!("insert into pg_temp.hasup_queue values ({}, {label}, {sql});", self.statements);
        if self.unsent.len() >= 1 << 20 {
            self.session.run(&std::mem::take(&mut self.unsent)).await?;
        }
        Ok(())
    }

    /// Runs the queued statements.
    pub(super) async fn flush(&mut self) -> Result<(), RestoreError> {
        if self.statements == 0 {
            return Ok(());
        }
        let unsent = std::mem::take(&mut self.unsent);
        match &self.rights {
            Rights::Superuser => {
                self.session
                    .run(&format!("{unsent} select {}.run(); truncate pg_temp.hasup_queue", self.schema))
                    .await?;
            }
            Rights::Owner { role, loans } => self.run_as(role, loans, &unsent).await?,
        }
        (self.statements, self.bytes, self.new_objects) = (0, 0, 0);
        Ok(())
    }

    async fn run_as(&self, role: &str, loans: &BTreeSet<Loan>, unsent: &str) -> Result<(), RestoreError> {
        let checks: String = loans.iter().map(|loan| loan.sql(role).0).collect();
        let held = self.session.values(&format!("{unsent}{checks}")).await?;
        let lent: Vec<_> = loans.iter().zip(held).filter(|(_, is_held)| is_held == "f").map(|(loan, _)| loan).collect();
        let (schema, owner) = (&self.schema, quote_name(role));
        let grants: String = lent.iter().map(|loan| format!("grant {} to {owner};", loan.sql(role).1)).collect();
        let revokes: String = lent.iter().map(|loan| format!("revoke {} from {owner};", loan.sql(role).1)).collect();
        let before = self.objects_in_lent_schema(&lent).await?;
        // The view is made anew each time, as its owner could have changed it.
        let script = format!(
            "{grants} create materialized view {schema}.sandbox as select {schema}.run() with no data;
             alter materialized view {schema}.sandbox owner to {owner};
             refresh materialized view {schema}.sandbox;
             drop materialized view {schema}.sandbox;
             truncate pg_temp.hasup_queue; {revokes}"
        );
        self.session.run(&script).await?;
        if self.objects_in_lent_schema(&lent).await?.difference(&before).count() > self.new_objects {
            return Err(RestoreError::Refused(format!(
                "code of the role {owner} created an object in a schema in which that role may not create any"
            )));
        }
        Ok(())
    }

    async fn objects_in_lent_schema(&self, lent: &[&Loan]) -> Result<BTreeSet<String>, RestoreError> {
        let mut objects = BTreeSet::new();
        for loan in lent {
            let Loan::CreateInSchema(schema) = loan else { continue };
            let sql = format!(
                "select string_agg(objid::text, ' ') from pg_depend
                 where refclassid = 'pg_namespace'::regclass and refobjid = {}::regnamespace",
                quote_text(&quote_name(schema))
            );
            objects.extend(self.session.values(&sql).await?.concat().split_whitespace().map(str::to_owned));
        }
        Ok(objects)
    }

    /// Runs the queued statements, and removes the queue and its schema.
    pub(super) async fn finish(mut self) -> Result<(), RestoreError> {
        self.flush().await?;
        let schema = &self.schema;
        let cleanup = format!("drop function {schema}.run(); drop schema {schema}; drop table pg_temp.hasup_queue");
        self.session.run(&cleanup).await.map(drop)
    }
}
