//! Finds stale collations in every database.
//!
//! One query compares all default collations, but the others need a connection to each database. A running PostgreSQL
//! keeps the libraries that it has loaded, so all databases are inspected after a start, and then only a few per round.

use std::collections::BTreeMap;
use std::sync::Arc;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_postgres::collation::{self, DatabaseCollation, StaleCollation};
use hasup_postgres::guard::PostgresProcess;
use hasup_postgres::{PgError, Postgres};

use super::{printable, quote_identifier};
use crate::cluster::errors::format_error_chain;
use crate::database::SQL_TIMEOUT;
use crate::database::collation_comparison::{CollationFinding, CollationFindings};

/// The number of databases without a finding that are inspected again per round.
const RECHECKS_PER_ROUND: usize = 2;
/// The same for those with a finding or a failure, so that a repair is seen soon.
const SUSPECT_RECHECKS_PER_ROUND: usize = 4;
/// The number of consecutive failures to inspect a database that is reported. A lock on its catalog may cause a few.
const MAX_FAILURES: u32 = 4;
/// The number of a database's collations that a message names.
const MAX_NAMED_COLLATIONS: usize = 3;

/// The latest result for one database.
#[derive(Debug, Default)]
struct Inspection {
    round: u64,
    stale: Vec<StaleCollation>,
    failures: u32,
    last_error: String,
}

/// Inspects the databases in rotation, and keeps the results.
pub(crate) struct CollationChecker {
    postgres: Arc<Postgres>,
    /// The postmaster that `inspections` are about.
    postmaster: Option<PostgresProcess>,
    round: u64,
    inspections: BTreeMap<String, Inspection>,
}

impl CollationChecker {
    pub(crate) fn new(postgres: Arc<Postgres>) -> Self {
        Self { postgres, postmaster: None, round: 0, inspections: BTreeMap::new() }
    }

    /// Performs one round on the running `postmaster`, and returns the problems and findings of all databases.
    pub(crate) async fn check(
        &mut self,
        postmaster: Option<PostgresProcess>,
    ) -> Result<(Vec<Problem>, CollationFindings), PgError> {
        let databases = collation::databases(&self.postgres, SQL_TIMEOUT).await?;
        if std::mem::replace(&mut self.postmaster, postmaster) != postmaster {
            self.inspections.clear();
        }
        self.inspections.retain(|name, _| databases.iter().any(|database| database.name == *name));
        self.round += 1;

        for name in due_databases(&databases, &self.inspections) {
            let result = collation::stale_in(&self.postgres, &name, SQL_TIMEOUT).await;
            let inspection = self.inspections.entry(name).or_default();
            inspection.round = self.round;
            match result {
                Ok(stale) => {
                    inspection.stale = stale;
                    inspection.failures = 0;
                }
                Err(error) => {
                    inspection.failures = inspection.failures.saturating_add(1);
                    inspection.last_error = format_error_chain(&error);
                }
            }
        }

        let inspected = databases.iter().filter_map(|database| Some((database, self.inspections.get(&database.name)?)));
        let mut problems = Vec::new();
        let mut findings = CollationFindings::new();
        for (database, inspection) in inspected {
            problems.extend(collation_problem(database, inspection));
            findings.extend(findings_of(database, inspection));
        }
        Ok((problems, findings))
    }
}

fn findings_of(database: &DatabaseCollation, inspection: &Inspection) -> Vec<CollationFinding> {
    let default = database.stale_default.iter().map(|versions| (None, versions));
    let others = inspection.stale.iter().map(|stale| (Some(stale.name.clone()), &stale.versions));
    default
        .chain(others)
        .map(|(collation, versions)| CollationFinding {
            database: database.name.clone(),
            collation,
            version: versions.actual.clone(),
        })
        .collect()
}

/// Returns the databases to inspect now: all new ones, and those of the others that have waited longest.
fn due_databases(databases: &[DatabaseCollation], inspections: &BTreeMap<String, Inspection>) -> Vec<String> {
    let mut known: Vec<_> = inspections.iter().collect();
    known.sort_by_key(|(_, inspection)| inspection.round);
    let (clean, suspect): (Vec<_>, Vec<_>) =
        known.into_iter().partition(|(_, inspection)| inspection.stale.is_empty() && inspection.failures == 0);

    let again = clean.into_iter().take(RECHECKS_PER_ROUND).chain(suspect.into_iter().take(SUSPECT_RECHECKS_PER_ROUND));
    let new = databases.iter().map(|database| &database.name).filter(|name| !inspections.contains_key(*name));
    new.chain(again.map(|(name, _)| name)).cloned().collect()
}

fn collation_problem(database: &DatabaseCollation, inspection: &Inspection) -> Option<Problem> {
    let name = quote_identifier(&database.name);
    let problem =
        |code, message: String| Some(Problem::new(code, printable(&message)).named(printable(&database.name)));

    let mut findings = Vec::new();
    let mut refreshes = Vec::new();
    if let Some(default) = &database.stale_default {
        findings.push(format!(
            "was created with collations of {} {}, but this machine has {}",
            default.library(),
            default.recorded,
            default.actual
        ));
        refreshes.push(format!("`ALTER DATABASE {name} REFRESH COLLATION VERSION`"));
    }
    for StaleCollation { name, is_default, versions } in inspection.stale.iter().take(MAX_NAMED_COLLATIONS) {
        findings.push(format!(
            "uses the {}collation {name} of {} {}, but this machine has {}",
            if *is_default { "default " } else { "" },
            versions.library(),
            versions.recorded,
            versions.actual
        ));
        refreshes.push(format!("`ALTER COLLATION {name} REFRESH VERSION`"));
    }
    if inspection.stale.len() > MAX_NAMED_COLLATIONS {
        findings.push(format!("uses {} more such collations", inspection.stale.len() - MAX_NAMED_COLLATIONS));
    }

    if !findings.is_empty() {
        let message = format!(
            "database {name} {}. Indexes on text may miss rows here. Install the same version on all nodes, or run \
             `REINDEX DATABASE {name}` and then {} in that database on the active node",
            findings.join(". It "),
            refreshes.join(" and ")
        );
        problem(ProblemCode::CollationMismatch, message)
    } else if inspection.failures >= MAX_FAILURES {
        let message = format!(
            "could not check whether this machine sorts text as the indexes of database {name} expect: {}. hasup keeps \
             trying",
            inspection.last_error
        );
        problem(ProblemCode::PostgresUnchecked, message)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_databases_are_inspected_at_once_suspect_ones_often_and_the_others_in_rotation() {
        let mut inspections: BTreeMap<String, Inspection> = BTreeMap::new();
        let rounds = [("abcde", "abcde"), ("abcde", "abe"), ("abcdef", "fcde"), ("abcdef", "abe"), ("abcdef", "cde")];
        for (round, (names, expected)) in (1..).zip(rounds) {
            let databases = names.chars().map(|name| DatabaseCollation { name: name.to_string(), stale_default: None });
            let due = due_databases(&databases.collect::<Vec<_>>(), &inspections);
            assert_eq!(due.concat(), expected, "round {round}");

            for name in due {
                let failures = u32::from(name == "e");
                inspections.insert(name, Inspection { round, failures, ..Inspection::default() });
            }
        }
    }
}
