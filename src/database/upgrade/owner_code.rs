//! Finds the code of ordinary roles that restoring a schema would run as the superuser.
//!
//! `pg_restore`, and so `pg_upgrade`, creates every object as the superuser, and gives it to its owner afterwards.
//! PostgreSQL evaluates parts of some expressions on the way: it folds calls of immutable functions in generated columns,
//! partition keys, indexes, statistics and the checks of partitions, and runs the checks of a domain for its literals.

use hasup_postgres::PgSession;

use crate::UpgradeError;
use crate::inventory::texts;

/// The number of functions that a message names for one database.
const NAMED_FUNCTIONS_MAX: usize = 10;

/// The operator's decision about the code of ordinary roles that an upgrade would run as the superuser.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerCode {
    Refuse,
    Trust,
}

/// Query for the functions in those expressions that an ordinary role can change, or that run SQL or change something
/// themselves. A function with `SECURITY DEFINER` runs as its owner, which is restored before anything can call it.
pub(crate) const QUERY: &str = r"
select distinct format('%s in %s', function.oid::regprocedure, pg_describe_object(class, object, 0))
from (
    select 'pg_class'::regclass, adrelid, adbin::text from pg_attrdef
        join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated <> ''
    union all select 'pg_class'::regclass, partrelid, partexprs::text from pg_partitioned_table
    union all select 'pg_class'::regclass, indexrelid, unnest(array[indexprs::text, indpred::text]) from pg_index
    union all select 'pg_statistic_ext'::regclass, oid, stxexprs::text from pg_statistic_ext
    union all select 'pg_constraint'::regclass, oid, conbin::text from pg_constraint
        where contypid <> 0 or conrelid in (select inhrelid from pg_inherits)
) expression (class, object, tree),
    regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') call (id),
    pg_proc function join pg_roles owner on owner.oid = proowner
where function.oid = call.id[1]::oid and object >= 16384
    and (not (rolsuper or prosecdef) or provolatile = 'v' or proname ~ '_to_xml')
order by 1";

impl OwnerCode {
    /// Fails if the database of `session` has such code, unless it is trusted.
    pub(crate) async fn admit(self, session: &mut PgSession, database: &str) -> Result<(), UpgradeError> {
        if self == Self::Trust {
            return Ok(());
        }
        refuse_any(database, &texts(session, "list the functions in its expressions", QUERY).await?)
    }
}

/// Fails if `calls`, the result of [`QUERY`] in `database`, is not empty.
pub(crate) fn refuse_any(database: &str, calls: &[String]) -> Result<(), UpgradeError> {
    if calls.is_empty() {
        return Ok(());
    }
    let named = calls[..calls.len().min(NAMED_FUNCTIONS_MAX)].join(", ");
    let more = if calls.len() > NAMED_FUNCTIONS_MAX { " and more" } else { "" };
    Err(UpgradeError::Unsupported(format!(
        "pg_upgrade can run code of ordinary roles as the superuser. If you trust the roles that can create objects in the \
         database {database}, add --trust-owners. Otherwise drop these calls for the upgrade: {named}{more}"
    )))
}
