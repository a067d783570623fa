//! The problem that PostgreSQL is running out of transaction IDs or multixacts, with its causes and their remedies.

use hasup_api::problem::{Problem, ProblemCode};
use hasup_postgres::wraparound::{HolderKind, HorizonHolder, IdSpace, IdUsage, OldestTable};

use super::{printable, quote_identifier};

/// The findings on why VACUUM has not freed the oldest IDs.
#[derive(Debug, Default)]
pub(super) struct WraparoundCauses {
    /// `None` on a standby, which does not see the primary's transactions and slots.
    pub(super) holders: Option<Vec<HorizonHolder>>,
    pub(super) oldest_table: Option<OldestTable>,
    /// The error with which autovacuum last failed on the oldest table.
    pub(super) vacuum_error: Option<String>,
    /// The error that kept the findings incomplete.
    pub(super) lookup_error: Option<String>,
}

/// Returns the problem of `usage`. It concerns no single node, as all have the same databases.
pub(super) fn wraparound_problem(usage: &IdUsage, causes: &WraparoundCauses) -> Problem {
    let (subject, ids, writes) = match usage.space {
        IdSpace::Transactions => ("transaction_ids", "transaction IDs", "all writes"),
        IdSpace::Multixacts => ("multixact_ids", "multixact IDs", "writes that share a row lock"),
        IdSpace::MultixactMembers => {
            ("multixact_members", "space for multixact members", "writes that share a row lock")
        }
    };
    let database = quote_identifier(&usage.database);
    let state = if usage.is_exhausted() {
        format!("PostgreSQL has run out of {ids}, and refuses {writes} to prevent a wraparound")
    } else {
        let percent = 100 * usage.used / usage.capacity.max(1);
        format!("PostgreSQL has used {percent}% of its {ids}. At 100%, it refuses {writes} to prevent a wraparound")
    };

    let mut sentences =
        vec![state, format!("The database {database} has the oldest rows, and a failover does not help")];
    sentences.extend(causes.oldest_table.iter().map(|table| describe_table(table, causes.vacuum_error.as_deref())));
    match &causes.holders {
        Some(holders) => sentences.extend(holders.iter().map(describe_holder)),
        None => sentences.push("`hasup check` on the active node names what holds VACUUM back".to_owned()),
    }
    sentences.extend(causes.lookup_error.iter().map(|error| format!("The search for the cause failed: {error}")));
    sentences.push(if usage.allows_connections {
        format!("Run `VACUUM` in {database} as the superuser on the active node, without FULL or ANALYZE")
    } else {
        format!("{database} accepts no connections, so only autovacuum can process it. PostgreSQL's log has its errors")
    });

    let message = printable(&sentences.join(". "));
    Problem::new(ProblemCode::Wraparound, message).named(subject).critical_if(usage.is_exhausted())
}

fn describe_table(table: &OldestTable, vacuum_error: Option<&str>) -> String {
    let name = &table.name;
    match vacuum_error {
        _ if table.is_temporary => {
            format!("Its oldest table is {name}, which is temporary: end the session that has created it")
        }
        Some(error) => format!("Its oldest table is {name}, on which VACUUM fails ({error}): repair that table first"),
        None if table.is_being_vacuumed => format!("Its oldest table is {name}, on which VACUUM is running"),
        None => format!("Its oldest table is {name}"),
    }
}

fn describe_holder(holder: &HorizonHolder) -> String {
    let name = &holder.name;
    let literal = format!("'{}'", name.replace('\'', "''"));
    let place = holder.database.as_deref().map(|database| format!(" in {}", quote_identifier(database)));
    let place = place.unwrap_or_default();
    match holder.kind {
        HolderKind::Session => {
            format!("A long transaction{place} holds VACUUM back: end it with `select pg_terminate_backend({name})`")
        }
        HolderKind::PreparedTransaction => format!(
            "A prepared transaction holds VACUUM back: run `COMMIT PREPARED {literal}` or `ROLLBACK PREPARED {literal}`{place}"
        ),
        HolderKind::Slot => format!(
            "A replication slot holds VACUUM back: let its consumer catch up, or run \
             `select pg_drop_replication_slot({literal})`"
        ),
        HolderKind::ConflictDetection => format!(
            "A subscription with retain_dead_tuples holds VACUUM back through the slot {name}: let it catch up, or \
             turn the option off. For that, run `ALTER SUBSCRIPTION … DISABLE` in its database, wait until its worker \
             has exited, then run `ALTER SUBSCRIPTION … SET (retain_dead_tuples = false)` and \
             `ALTER SUBSCRIPTION … ENABLE`"
        ),
        HolderKind::Standby => format!(
            "The standby {name} holds VACUUM back through hot_standby_feedback: end its oldest transactions, and drop its \
             unused slots"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_has_a_remedy_for_each_holder_and_keeps_names_as_text() {
        let usage = IdUsage {
            space: IdSpace::Multixacts,
            database: "a\"\u{1b}b".to_owned(),
            allows_connections: true,
            used: 60,
            vacuum_at: 10,
            capacity: 100,
        };
        let rows = [
            (HolderKind::Session, "42", "pg_terminate_backend(42)"),
            (HolderKind::PreparedTransaction, "it's", "ROLLBACK PREPARED 'it''s'"),
            (HolderKind::Slot, "cdc", "pg_drop_replication_slot('cdc')"),
            (HolderKind::ConflictDetection, "pg_conflict_detection", "SET (retain_dead_tuples = false)"),
            (HolderKind::ConflictDetection, "pg_conflict_detection", "wait until its worker has exited"),
            (HolderKind::ConflictDetection, "pg_conflict_detection", "`ALTER SUBSCRIPTION … ENABLE`"),
            (HolderKind::Standby, "db2", "The standby db2"),
        ];
        for (kind, name, remedy) in rows {
            let holder = HorizonHolder { kind, name: name.to_owned(), database: None };
            let causes = WraparoundCauses { holders: Some(vec![holder]), ..WraparoundCauses::default() };
            let problem = wraparound_problem(&usage, &causes);
            assert!(!problem.is_critical(), "{problem:?}");
            for text in ["60% of its multixact IDs", "`VACUUM` in \"a\"\"\u{fffd}b\"", remedy] {
                assert!(problem.message.contains(text), "{text}: {problem:?}");
            }
        }
    }
}
