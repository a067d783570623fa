//! `hasup password` for any role, and its rotations. They run on the active node, whose caller holds the lock for changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_api::roles::{FormerClient, LoginList, RolePasswordBody, RoleRotationBody};
use hasup_base::sys::clock::wall_now;
use hasup_postgres::recovery_point;
use hasup_roles::declaration::{NAME_BYTES_MAX, check_role_name};
use hasup_roles::logins::{self, Account, login_names};
use tokio::time::{Instant, sleep};

use super::RoleService;
use super::peer::{self, RolesPeerRequest};
use super::watch::Sightings;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::database::cluster_settings::join_with_and;
use crate::database::password::{APPLICATION_ROLE, generate_password, validate_password};
use crate::database::roles_record::{Login, RoleLogins, RolesRecord, unavailable};
use crate::links::pool::records::PoolSettings;

/// The time for which no client may have been seen with a former login before it is disabled. A client that connects
/// for each request is not connected all the time.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The time for which `finish` waits for that.
const QUIET_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a client can draw out a login that it has begun with an old password: the default timeouts of
/// PostgreSQL and PgBouncer, and a margin for rounding.
const LOGIN_DURATION_MAX: Duration = Duration::from_secs(63);
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a new primary's first checkpoint. With [`LOGIN_DURATION_MAX`], it fits into the timeout of the request.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(45);

/// Reads the record, and the accounts of `role`, whose password hasup must be allowed to manage.
async fn read_role(service: &RoleService, role: &str) -> Result<(RolesRecord, BTreeMap<String, Account>), ApiError> {
    let refuse = |why: &str| refusal_error(format!("hasup keeps no password for {role}: {why}. Nothing was changed"));
    check_role_name(role).map_err(refuse)?;
    let record = RolesRecord::read_current(&service.cluster, &service.postgres).await?;
    // An earlier command may have been interrupted.
    record.resume_logins(&service.cluster, &service.postgres).await?;
    let accounts = logins::read_accounts(&service.postgres, &[role]).await.map_err(unavailable)?;

    let Some(account) = accounts.get(role) else {
        let message = format!("There is no role {role}. Nothing was changed. `hasup postgres export` lists the roles");
        return Err(ApiError::new(ErrorCode::NotFound, message));
    };
    if account.is_superuser {
        return Err(refuse("it is a superuser"));
    }
    if let Some(owner) = logins::role_of_login(account.comment.as_deref()) {
        return Err(refuse(&format!("it is a login, and `--user {owner}` names its role")));
    }
    Ok((record, accounts))
}

/// Returns `old` with an order that gives `role` these `logins`.
async fn with_order(
    service: &RoleService,
    old: &RolesRecord,
    role: &str,
    logins: RoleLogins,
) -> Result<RolesRecord, ApiError> {
    let revision = old.next_revision(&service.postgres).await?;
    let mut record = RolesRecord { revision, ..old.clone() };
    record.logins.insert(role.to_owned(), RoleLogins { revision, ..logins });
    Ok(record)
}

/// Waits until the members have acted on the last order for `role`. Returns the names of those that have not.
async fn unconfirmed_members(service: &RoleService, record: &RolesRecord, role: &str) -> Vec<String> {
    let orders = vec![(logins::subject(role), record.logins_of(role).revision)];
    peer::unconfirmed_members(service, record.revision, orders).await
}

/// Returns a text that says where the password of the current login of `role` is, and which nodes may reject it.
async fn describe_files(service: &RoleService, record: &RolesRecord, role: &str) -> String {
    let file = record.logins_of(role).describe(role, &service.postgres).password_file.unwrap_or_default();
    match unconfirmed_members(service, record, role).await.as_slice() {
        [] => format!("The password is in {file} on every node"),
        late => format!(
            "The password is in {file}. {} may reject the new password before catching up, and a rejected client tries \
             no other node. While clients have a login that works, do not give them the new one until `hasup status` \
             shows all nodes as healthy",
            join_with_and(late)
        ),
    }
}

/// Gives the current login of a role a new password, at once.
pub(super) async fn set(service: &RoleService, body: RolePasswordBody) -> Result<ActionResponse, ApiError> {
    let role = body.user.as_str();
    let password = body.password.map_or_else(|| Ok(generate_password()), |it| validate_password(it.expose()))?;
    let (old, accounts) = read_role(service, role).await?;
    let logins = old.logins_of(role);
    let name = logins.current.name.clone();
    if logins.is_suspended {
        return Err(refusal_error(format!(
            "{role} has no login. Run `hasup password rotate --now --user {role}` again"
        )));
    }

    let verifier = accounts.get(&name).and_then(|account| account.verifier.as_ref());
    if let Ok(Some(known)) = logins.current.credentials(&service.cluster)
        && known.password == password
        && verifier == Some(&known.verifier)
    {
        return Ok(ActionResponse {
            changed: false,
            message: format!("{name} has this password already. Nothing was changed"),
        });
    }

    let current = Login::new(&service.cluster, &name, &password)?;
    let record = with_order(service, &old, role, RoleLogins { current, ..logins }).await?;
    record.replace(&service.cluster, &old, format!("an operator set a password for {name}")).await?;
    record.carry_out_logins(&service.cluster, &service.postgres, role).await?;

    let files = describe_files(service, &record, role).await;
    let message =
        format!("{name} has a new password. {files}. Open connections stay open, but restart any clients of the pool");
    Ok(ActionResponse { changed: true, message })
}

/// Returns why clients of `role` could not log in after a rotation as they do now, or could where they cannot.
async fn find_reason_against_rotation(
    service: &RoleService,
    role: &str,
    logins: &RoleLogins,
    accounts: &BTreeMap<String, Account>,
) -> Result<Option<String>, ApiError> {
    let [first, second] = login_names(role);
    let current = &logins.current.name;
    if second.len() > NAME_BYTES_MAX {
        return Ok(Some(format!("The name of its login, {second}, would have more than {NAME_BYTES_MAX} characters")));
    }
    if let Some(name) = logins::taken_name(role, accounts) {
        return Ok(Some(format!("It needs the name {name} for a login. Rename the role that has this name")));
    }
    if !logins.is_suspended && !accounts.get(current).is_some_and(|account| account.can_log_in) {
        return Ok(Some(format!(
            "{current} may not log in, so a rotation would open it. Declare it with `login = true` first"
        )));
    }

    let is_expired = |name: &&str| accounts.get(*name).is_some_and(|account| account.is_expired);
    if let Some(name) = [role, current.as_str()].into_iter().find(is_expired) {
        return Ok(Some(format!(
            "The password of {name} has expired, and a rotation keeps that date. Set a new one first, such as with `ALTER \
             ROLE \"{name}\" VALID UNTIL 'infinity'`"
        )));
    }

    let rules = logins::rules_missing_logins(&service.postgres, role).await.map_err(unavailable)?;
    Ok(rules.first().map(|rule| {
        format!(
            "The access rule `{rule} …` would not apply to its logins. Name the database in that rule, and all three \
             users: {role},{first},{second}. `hasup postgres access` lists the cluster's rules"
        )
    }))
}

/// Gives a role a second login with a new password. With `now`, it first disables all earlier ones.
pub(super) async fn rotate(service: &RoleService, body: &RoleRotationBody) -> Result<ActionResponse, ApiError> {
    let role = body.user.as_str();
    let (mut old, accounts) = read_role(service, role).await?;
    let before = old.logins_of(role);
    let previous = before.current.name.clone();
    if let Some(why) = find_reason_against_rotation(service, role, &before, &accounts).await? {
        let advice = format!(
            ". To stop a leaked password meanwhile, run `hasup password --generate --user {role}`, and end the sessions of \
             {previous} with pg_terminate_backend on each node"
        );
        let advice = if body.now { advice.as_str() } else { "" };
        return Err(refusal_error(format!(
            "The password of {role} cannot be rotated. Nothing was changed. {why}{advice}"
        )));
    }

    let mut outcome = format!(
        "{previous} keeps working. When all clients have changed, run `hasup password finish --user {role}`. `hasup \
         password status` shows who still uses {previous}"
    );
    if body.now || before.is_suspended {
        let current = Login::without_password(&previous);
        old = disable(service, &old, role, RoleLogins { current, former: None, is_suspended: true, ..before }, true)
            .await?;
        outcome = describe_disabled(service, &old, role, "Each earlier login").await + &pool_warning(service);
    } else if let Some(former) = &before.former {
        return Err(refusal_error(format!(
            "The last rotation of {role} is not finished: {} still works. Nothing was changed. Run `hasup password finish \
             --user {role}` first",
            former.name
        )));
    } else {
        prepare_planned_rotation(service, role).await?;
    }

    let logins = old.logins_of(role);
    let [first, second] = login_names(role);
    let name = if previous == first { second } else { first };
    if accounts.contains_key(&name) {
        outcome.extend(prepare_reuse(service, &old, role, &name).await?);
    }

    // The login works before any client can learn of it. If the record is not stored, nobody knows its password.
    let current = Login::new(&service.cluster, &name, &generate_password())?;
    let former = (!logins.is_suspended).then(|| logins.current.clone());
    let record = with_order(service, &old, role, RoleLogins { current, former, is_suspended: false, ..logins }).await?;
    record.carry_out_logins(&service.cluster, &service.postgres, role).await?;
    record.replace(&service.cluster, &old, format!("an operator rotated the password of {role} to {name}")).await?;

    let files = describe_files(service, &record, role).await;
    let message = format!(
        "The new login of {role} is {name}. {files}.\nClients need that password and the string from `hasup dsn --user \
         {role}`, which has the new user name.\n{outcome}"
    );
    Ok(ActionResponse { changed: true, message })
}

/// Refuses a rotation unless every data node will accept the new login at once, and again right after a crash. libpq
/// tries no further host after a failed login, so a single node that rejects it breaks the clients.
async fn prepare_planned_rotation(service: &RoleService, role: &str) -> Result<(), ApiError> {
    recovery_point::clear(&service.postgres, CHECKPOINT_TIMEOUT).await.map_err(unavailable)?;

    let late = join_with_and(peer::lagging_data_nodes(service).await.map_err(unavailable)?);
    if late.is_empty() {
        return Ok(());
    }
    Err(refusal_error(format!(
        "{late} would reject the new login of {role} before catching up, and a rejected client tries no other node. \
         Nothing was changed. Try again when `hasup status` shows all nodes as healthy. After a leak, add --now"
    )))
}

/// Waits until no client from the last use of the login `name` can get into its next. If a node cannot confirm that, it
/// refuses, or after a leak returns a warning.
async fn prepare_reuse(
    service: &RoleService,
    record: &RolesRecord,
    role: &str,
    name: &str,
) -> Result<Option<String>, ApiError> {
    let logins = record.logins_of(role);
    if let Some(at) = logins.cut_off_at.get(name) {
        sleep(LOGIN_DURATION_MAX.saturating_sub(wall_now().saturating_sub(Duration::from_secs(*at)))).await;
    }

    let late = join_with_and(unconfirmed_members(service, record, role).await);
    if late.is_empty() {
        return Ok(None);
    }
    if logins.is_suspended {
        return Ok(Some(format!(
            ". Sessions from the last use of {name} can stay open on {late}. Restart PostgreSQL there"
        )));
    }
    Err(refusal_error(format!(
        "{late} may still have sessions of {name} from before the last rotation. Nothing was changed. Try again when \
         `hasup status` shows all nodes as healthy"
    )))
}

/// Gives `role` these `logins`, which disables its others, and returns the new record. Each node then ends their
/// sessions. `is_forced` says whether clients may still use them.
async fn disable(
    service: &RoleService,
    old: &RolesRecord,
    role: &str,
    mut logins: RoleLogins,
    is_forced: bool,
) -> Result<RolesRecord, ApiError> {
    let retired = logins.retired(role);
    for login in old.logins_of(role).in_use().filter(|login| is_forced && retired.contains(&login.name)) {
        logins.cut_off_at.insert(login.name.clone(), wall_now().as_secs());
    }

    let record = with_order(service, old, role, logins).await?;
    record.replace(&service.cluster, old, format!("an operator disabled earlier logins of {role}")).await?;
    record.carry_out_logins(&service.cluster, &service.postgres, role).await?;
    Ok(record)
}

/// Waits for the sessions of `former` to end, gives its objects to `role`, and describes the result.
async fn describe_disabled(service: &RoleService, record: &RolesRecord, role: &str, former: &str) -> String {
    let mut text = match unconfirmed_members(service, record, role).await.as_slice() {
        [] => format!("{former} can no longer log in, and has no session left"),
        late => format!("{former} is disabled, but keeps working on {} until caught up", join_with_and(late)),
    };
    if let Err(error) = logins::reassign_objects(&service.postgres, role).await {
        let cause = format_error_chain(&error);
        text += &format!(". It may still own objects ({cause}). Run `hasup password finish --user {role}` again");
    }
    text
}

/// Disables the former login of a role. Without `now`, it refuses unless all nodes confirm that nobody uses that login.
pub(super) async fn finish(service: &RoleService, body: &RoleRotationBody) -> Result<ActionResponse, ApiError> {
    let role = body.user.as_str();
    let (old, _) = read_role(service, role).await?;
    let Some(Login { name: former, .. }) = old.logins_of(role).former else {
        let mut message = format!("{role} has no rotation to finish");
        if !old.logins_of(role).retired(role).is_empty() {
            message += &format!(". {}", describe_disabled(service, &old, role, "Each earlier login").await);
        }
        return Ok(ActionResponse { changed: false, message });
    };

    let deadline = Instant::now() + QUIET_TIMEOUT;
    while !body.now
        && let Some(obstacle) = find_obstacle(service, &former).await
    {
        if Instant::now() >= deadline {
            return Err(refusal_error(format!(
                "{obstacle}. Nothing was changed. See `hasup password status`, or add --now to disable {former} anyway{}",
                pool_warning(service)
            )));
        }
        sleep(QUIET_POLL_INTERVAL).await;
    }

    let record = disable(service, &old, role, RoleLogins { former: None, ..old.logins_of(role) }, body.now).await?;
    let mut message = describe_disabled(service, &record, role, &former).await;
    if body.now {
        message += &pool_warning(service);
    }
    Ok(ActionResponse { changed: true, message })
}

/// Returns a sentence about the other clients that `--now` can disconnect, or nothing if the cluster has no pool.
fn pool_warning(service: &RoleService) -> String {
    let warning = ". With PgBouncer before 1.24, --now also disconnects the pool's other clients of the same databases";
    PoolSettings::of(&service.cluster.store.state()).map(|_| warning.to_owned()).unwrap_or_default()
}

/// Returns why it is not certain that nobody has used the login `former` for [`QUIET_TIME`].
async fn find_obstacle(service: &RoleService, former: &str) -> Option<String> {
    let (clients, unknown) = survey(service, Some(former)).await;
    let client = clients.iter().find(|client| client.login == former && client.seconds_ago < QUIET_TIME.as_secs());
    let in_use = client.map(|client| {
        format!(
            "A client at {} still uses {former} on {}",
            client.address.as_deref().unwrap_or("the Unix socket"),
            client.node
        )
    });
    in_use.or_else(|| unknown.first().map(|why| format!("It is not known who uses {former} on {why}")))
}

/// Returns the clients of all former logins, and the nodes that cannot tell, or have not watched `login` long enough.
async fn survey(service: &RoleService, login: Option<&str>) -> (Vec<FormerClient>, Vec<String>) {
    let mut reports = Vec::new();
    let mut unknown = Vec::new();
    for (node, result) in peer::ask_members::<Sightings>(service, &RolesPeerRequest::Sightings, |_| true).await {
        match result {
            Ok(sightings) => {
                if login.is_some_and(|login| sightings.watched.get(login).is_none_or(|time| *time < QUIET_TIME)) {
                    unknown.push(format!("{node}: it has only just begun to watch"));
                }
                reports.push(sightings);
            }
            Err(error) => unknown.push(format!("{node}: {}", error.message)),
        }
    }

    // The pools keep idle connections long after their clients have left.
    let pool_pids: BTreeSet<i32> = reports.iter().flat_map(|report| report.pool_pids.iter().copied()).collect();
    let sighted = reports.into_iter().flat_map(|report| report.clients);
    let mut clients: Vec<_> =
        sighted.filter(|(pid, _)| pid.is_none_or(|pid| !pool_pids.contains(&pid))).map(|it| it.1).collect();
    clients.sort();
    clients.dedup_by(|later, first| FormerClient { seconds_ago: first.seconds_ago, ..later.clone() } == *first);
    (clients, unknown)
}

/// Lists the logins of the roles, and who still uses a former one.
pub(super) async fn list(service: &RoleService) -> Result<LoginList, ApiError> {
    let record = RolesRecord::of(&*service.cluster.store.read().await?)?;
    let mut list = LoginList::default();
    if !record.logins.contains_key(APPLICATION_ROLE) && !service.postgres.layout().is_adopted() {
        list.logins.push(record.logins_of(APPLICATION_ROLE).describe(APPLICATION_ROLE, &service.postgres));
    }
    list.logins.extend(record.logins.iter().map(|(role, logins)| logins.describe(role, &service.postgres)));
    for info in list.logins.iter_mut().filter(|info| info.login == APPLICATION_ROLE && info.password_file.is_none()) {
        info.password_file = Some(service.app_password.password_file.display().to_string());
    }

    if list.logins.iter().any(|info| info.former.is_some()) {
        (list.former_clients, list.unknown) = survey(service, None).await;
    }
    Ok(list)
}
