//! `hasup postgres apply` and `hasup postgres export` on the active node, whose caller holds the lock for changes.

use std::collections::{BTreeMap, BTreeSet};

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::roles::{ApplyBody, ApplyReport, ExportedFile, PlannedStep, PreloadNeed};
use hasup_ha::record::Member;
use hasup_postgres::PgError;
use hasup_roles::catalog::{self, Catalog};
use hasup_roles::declaration::{Database, Declaration, Item, PUBLIC};
use hasup_roles::execute::{self, StepError};
use hasup_roles::logins;
use hasup_roles::parse::{DeclarationFile, parse};
use hasup_roles::plan::{self, Conflict, Effect, Plan, Step};
use hasup_store::tables::ReplicatedState;

use super::RoleService;
use super::peer::{self, RolesPeerRequest};
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::InPlaceRestore;
use crate::cluster::operations::held_back_node;
use crate::database::cluster_settings::join_with_and;
use crate::database::password::generate_password;
use crate::database::roles_record::{Login, RolesRecord, unavailable};

/// The number of times that the remaining steps are planned and run. Applications create and drop tables meanwhile.
const MAX_PASSES: usize = 4;
const PRELOAD_SETTING: &str = "shared_preload_libraries";

/// Returns the id of the last in-place restore, or 0.
pub(super) fn last_restore(state: &ReplicatedState) -> Result<u64, ApiError> {
    Ok(state.record::<InPlaceRestore>()?.map_or(0, |restore| restore.committed))
}

/// The entries to bring about, and the steps that the operator has accepted for that.
pub(super) struct Goal<'a> {
    pub(super) declaration: &'a Declaration,
    pub(super) absent: &'a BTreeSet<Item>,
    /// The plan that the operator has seen. Without one, each step that takes something away is left out.
    pub(super) confirmed: Option<&'a Plan>,
}

/// Plans the file in `body`, and carries the plan out unless only the plan is wanted.
pub(super) async fn apply(service: &RoleService, body: &ApplyBody) -> Result<ApplyReport, ApiError> {
    let file = parse(&body.file).map_err(|errors| {
        ApiError::new(ErrorCode::BadRequest, format!("The file has mistakes. Nothing was changed.\n{errors}"))
    })?;
    let old = RolesRecord::read_current(&service.cluster, &service.postgres).await?;
    let state = service.cluster.store.state();
    let merged = old.declaration.merged(&file.declared, &file.absent);
    let named: BTreeSet<Item> = file.declared.items().collect();
    let wanted = merged.subset(|item| named.contains(item));

    let (catalog, plan) = plan_and_check(service, &old, &file, &merged, &wanted).await?;
    let mut report = ApplyReport {
        changed: !plan.steps.is_empty() || !plan.missing_libraries.is_empty() || merged != old.declaration,
        steps: plan.steps.iter().map(describe_step).collect(),
        preload: preload_need(&state, &catalog, &plan),
        new_logins: Vec::new(),
        notes: open_databases_note(&catalog, &merged, &file).into_iter().collect(),
    };
    if body.plan {
        return Ok(report);
    }
    require_preload_and_confirmation(&report, &body.confirmed)?;

    // The passwords must be in the store before their roles exist, as hasup sets none for a role that it finds.
    let mut record = old.clone();
    if report.changed {
        record.declaration = merged;
        add_orders(service, &state, &mut record, &wanted, &file.absent, &plan).await?;
        let items: Vec<String> = named.iter().chain(&file.absent).map(ToString::to_string).collect();
        record.replace(&service.cluster, &old, format!("an operator applied {}", items.join(", "))).await?;
    }

    let goal = Goal { declaration: &wanted, absent: &file.absent, confirmed: Some(&plan) };
    let orders = bring_about(service, &record, &goal).await.map_err(|error| {
        let advice = "The declaration is stored, and hasup keeps trying, except to drop or revoke. Remove the cause, and \
                      apply the file again";
        ApiError { message: format!("The file is only partly applied: {}. {advice}", error.message), ..error }
    })?;

    // Only now, as the clients of a role that could not be dropped still need its files.
    let mut remaining = record.clone();
    remaining.logins.retain(|role, _| !file.absent.contains(&Item::Role(role.clone())));
    if remaining != record {
        remaining.replace(&service.cluster, &record, "the passwords of dropped roles are deleted".to_owned()).await?;
    }

    if report.changed {
        let late = peer::unconfirmed_members(service, record.revision, orders).await;
        let note = || format!("{} will have the changes after catching up", join_with_and(&late));
        report.notes.extend((!late.is_empty()).then(note));
    }
    report.new_logins =
        plan.new_logins.iter().map(|role| record.logins_of(role).describe(role, &service.postgres)).collect();
    Ok(report)
}

/// Returns the plan for `wanted`, or else all that stands in its way, with the lines in `file`.
async fn plan_and_check(
    service: &RoleService,
    record: &RolesRecord,
    file: &DeclarationFile,
    merged: &Declaration,
    wanted: &Declaration,
) -> Result<(Catalog, Plan), ApiError> {
    let (catalog, mut plan) = make_plan(service, record, wanted, &file.absent).await?;
    for item in &file.absent {
        if let Item::Role(name) = item
            && let Some(user) = merged.user_of(name)
        {
            let message = format!("the declared {user} still needs the role {name}");
            plan.conflicts.push(Conflict { item: item.clone(), key: "absent", message });
        }
    }

    if plan.conflicts.is_empty() {
        match execute::rehearse(&service.postgres, &plan.steps).await {
            Ok(()) => return Ok((catalog, plan)),
            Err(StepError::Step { step, source: PgError::Query { source, .. } }) => {
                let cause = source.as_db_error().map_or_else(|| source.to_string(), |it| it.message().to_owned());
                let message = format!("PostgreSQL refuses to {}: {cause}", step.description);
                plan.conflicts.push(Conflict { item: step.item, key: step.key, message });
            }
            Err(StepError::Step { source, .. } | StepError::Server(source)) => return Err(unavailable(source)),
        }
    }

    let mut text = "The file cannot be applied. Nothing was changed.".to_owned();
    plan.conflicts.sort_by_key(|conflict| file.line_of(&conflict.item, conflict.key));
    for Conflict { item, key, message } in &plan.conflicts {
        let place = file.line_of(item, key).map_or_else(|| item.to_string(), |line| format!("line {line}"));
        text += &format!("\n{place}: {message}");
    }
    Err(refusal_error(text))
}

/// Compares `declaration` with the primary. An extension that another data node lacks is a conflict, as that node could
/// neither serve its reads nor take over.
async fn make_plan(
    service: &RoleService,
    record: &RolesRecord,
    declaration: &Declaration,
    absent: &BTreeSet<Item>,
) -> Result<(Catalog, Plan), ApiError> {
    let catalog = catalog::read(&service.postgres, declaration).await.map_err(unavailable)?;
    let mut plan = plan::plan(declaration, absent, &record.rotated(), &catalog);
    if plan.new_extensions.is_empty() {
        return Ok((catalog, plan));
    }

    let request = RolesPeerRequest::Extensions;
    let held_back = held_back_node(&service.cluster.store.state());
    let runs_postgres = |member: &Member| service.cluster.is_database_expected(member) && Some(member.id) != held_back;
    let nodes = peer::ask_members::<BTreeMap<String, String>>(service, &request, runs_postgres).await;
    for (name, (version, item)) in &plan.new_extensions {
        for (node, available) in &nodes {
            let message = match available.as_ref().map(|available| available.get(name)) {
                Ok(Some(own)) if own == version => continue,
                Ok(Some(own)) => {
                    format!("{node} has {name} {own}, but the active node has {version}. Install the same")
                }
                Ok(None) => format!("{node} does not have the extension {name}. Install its package on all data nodes"),
                Err(error) => format!("it is not known whether {node} has the extension {name}: {}", error.message),
            };
            plan.conflicts.push(Conflict { item: item.clone(), key: "extensions", message });
        }
    }
    Ok((catalog, plan))
}

fn describe_step(step: &Step) -> PlannedStep {
    PlannedStep {
        description: step.description.clone(),
        database: step.database.clone(),
        sql: step.sql.clone(),
        needs_confirmation: step.effect != Effect::Adds,
    }
}

fn preload_need(state: &ReplicatedState, catalog: &Catalog, plan: &Plan) -> Option<PreloadNeed> {
    // The cluster's setting may be waiting for a restart.
    let configured = state.postgres.settings.get(PRELOAD_SETTING).unwrap_or(&catalog.settings.preloaded);
    (!plan.missing_libraries.is_empty()).then(|| PreloadNeed {
        libraries: plan.missing_libraries.iter().map(|library| (*library).to_owned()).collect(),
        setting: plan::with_libraries(configured, plan.missing_libraries.iter().copied()),
    })
}

/// Names the databases that the declared roles can enter because they are not declared.
fn open_databases_note(catalog: &Catalog, merged: &Declaration, file: &DeclarationFile) -> Option<String> {
    let is_known = |name: &String| {
        name == "postgres" || merged.databases.contains_key(name) || file.absent.contains(&Item::Database(name.clone()))
    };
    let open = catalog.databases.iter().filter(|(_, it)| it.is_open && !it.is_template && it.connect.contains(PUBLIC));
    let names: Vec<&String> = open.map(|(name, _)| name).filter(|name| !is_known(name)).collect();
    (!names.is_empty())
        .then(|| format!("every role can connect to {}, unless you declare that too", join_with_and(names)))
}

fn require_preload_and_confirmation(report: &ApplyReport, confirmed: &[String]) -> Result<(), ApiError> {
    if let Some(PreloadNeed { libraries, setting }) = &report.preload {
        return Err(refusal_error(format!(
            "The active node has not preloaded {}. The file was not applied. It needs {PRELOAD_SETTING} = '{setting}' and \
             a restart. `hasup postgres list` shows whether a node has a value of its own",
            join_with_and(libraries)
        )));
    }
    match report.steps.iter().find(|step| step.needs_confirmation && !confirmed.contains(&step.description)) {
        None => Ok(()),
        Some(step) => Err(refusal_error(format!(
            "The plan has a step that was not confirmed: {}. Nothing was changed. Run the command again",
            step.description
        ))),
    }
}

/// Adds to `record` the orders for `wanted`, and the passwords of the roles that `plan` creates.
async fn add_orders(
    service: &RoleService,
    state: &ReplicatedState,
    record: &mut RolesRecord,
    wanted: &Declaration,
    absent: &BTreeSet<Item>,
    plan: &Plan,
) -> Result<(), ApiError> {
    let revision = record.next_revision(&service.postgres).await?;
    record.revision = revision;
    let restore = last_restore(state)?;
    if std::mem::replace(&mut record.restore, restore) != restore {
        record.ordered.clear();
    }
    record.ordered.extend(wanted.items().map(|item| (item.to_string(), revision)));

    for item in absent {
        record.ordered.remove(&item.to_string());
    }
    // A role that a restore has removed gets the password back that its clients have.
    for role in &plan.new_logins {
        let mut logins = record.logins_of(role);
        if !logins.current.has_password() {
            logins.current = Login::new(&service.cluster, &logins.current.name, &generate_password())?;
        }
        logins.revision = revision;
        record.logins.insert(role.clone(), logins);
    }
    Ok(())
}

/// Runs steps until the primary agrees with `goal`, and sets the passwords. Returns the orders that this completes.
pub(super) async fn bring_about(
    service: &RoleService,
    record: &RolesRecord,
    goal: &Goal<'_>,
) -> Result<Vec<(String, u64)>, ApiError> {
    let postgres = &service.postgres;
    let failed = |error: PgError| ApiError::new(ErrorCode::Unknown, format_error_chain(&error));
    let steps = run_passes(service, record, goal).await;
    // The roles that were created get their passwords, whatever became of the later steps.
    steps.and(record.resume_logins(&service.cluster, postgres).await)?;

    let roles = goal.declaration.role_names();
    for (role, logins) in record.rotated().into_iter().filter(|(role, _)| roles.contains(role)) {
        logins::copy_attributes(postgres, &role, &logins).await.map_err(failed)?;
    }

    let mut orders = record.ordered.clone();
    orders.retain(|subject, _| goal.declaration.items().any(|item| item.to_string() == *subject));
    let orders = Vec::from_iter(orders);
    execute::mark_applied(postgres, &orders).await.map_err(failed)?;
    Ok(orders)
}

async fn run_passes(service: &RoleService, record: &RolesRecord, goal: &Goal<'_>) -> Result<(), ApiError> {
    let failed = |message: String| Err(ApiError::new(ErrorCode::Unknown, message));
    let mut last_failure = None;
    for pass in 0..=MAX_PASSES {
        let (_, mut plan) = make_plan(service, record, goal.declaration, goal.absent).await?;
        if let Some(conflict) = plan.conflicts.first() {
            return failed(conflict.message.clone());
        }
        let is_confirmed = |step: &Step| {
            step.effect == Effect::Adds
                || goal.confirmed.is_some_and(|seen| seen.steps.iter().any(|it| it.sql == step.sql))
        };
        if let Some(step) = plan.steps.iter().find(|step| goal.confirmed.is_some() && !is_confirmed(step)) {
            return failed(format!("it now needs a step that was not confirmed, which is to {}", step.description));
        }
        plan.steps.retain(is_confirmed);
        let Some(next) = plan.steps.first() else { break };
        if pass == MAX_PASSES {
            return failed(last_failure.unwrap_or_else(|| format!("the step to {} has no effect", next.description)));
        }

        last_failure = match execute::run(&service.postgres, &plan.steps).await {
            Ok(()) => None,
            Err(error @ StepError::Step { source: PgError::Query { .. }, .. }) => Some(format_error_chain(&error)),
            Err(error) => return failed(format_error_chain(&error)),
        };
    }
    Ok(())
}

/// Describes `database` with its roles, or else all databases and roles, as a file.
pub(super) async fn export(service: &RoleService, database: Option<&str>) -> Result<ExportedFile, ApiError> {
    let postgres = &service.postgres;
    let record = RolesRecord::of(&*service.cluster.store.read().await?)?;
    let mut catalog = catalog::read_roles_and_databases(postgres).await.map_err(unavailable)?;

    let usable = catalog.databases.iter().filter(|(name, it)| it.is_open && !it.is_template && *name != "postgres");
    let mut names: Vec<String> = usable.map(|(name, _)| name.clone()).collect();
    if let Some(wanted) = database {
        if !names.iter().any(|name| name == wanted) {
            let message = format!("There is no database {wanted} to export. The cluster has: {}", names.join(", "));
            return Err(ApiError::new(ErrorCode::NotFound, message));
        }
        names = vec![wanted.to_owned()];
    }

    for name in names {
        let contents = catalog::read_contents(postgres, &name, &Database::default()).await.map_err(unavailable)?;
        catalog.contents.insert(name, contents);
    }
    Ok(ExportedFile { file: hasup_roles::export::export(&catalog, &record.declaration, database.is_none()) })
}
