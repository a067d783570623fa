//! Declared roles and databases, and the passwords of roles.
//!
//! The active node handles every request: [`apply`] for the declaration, and [`passwords`] for rotations. It also
//! resumes their orders and looks for [`drift`]. Every node writes the password files and watches the logins that are on
//! their way out ([`watch`]). The nodes ask each other through [`peer`].

mod apply;
pub(crate) mod drift;
mod passwords;
pub(crate) mod peer;
mod watch;

use std::sync::Arc;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ApiResponse;
use hasup_api::roles::{RolePasswordBody, RolesRequest, RolesResponse};
use hasup_base::config::Secret;
use hasup_base::gate::Gate;
use hasup_base::sys::tasks::Tasks;
use hasup_postgres::Postgres;
use hasup_store::tables::releases;

use self::peer::RolesPeerRequest;
use self::watch::LoginWatch;
use super::pool::ConnectionPool;
use crate::cluster::Cluster;
use crate::cluster::errors::{ApiResult, refusal_error};
use crate::database::parts::DatabaseParts;
use crate::database::password::{APPLICATION_ROLE, AppPasswordSync};
use crate::database::roles_record::RolesRecord;

/// This node's part in managing roles and databases.
pub(crate) struct RoleService {
    cluster: Arc<Cluster>,
    postgres: Arc<Postgres>,
    app_password: Arc<AppPasswordSync>,
    watch: Arc<LoginWatch>,
    /// Held while this node changes roles or databases, or compares them with the record.
    changing: tokio::sync::Mutex<()>,
}

impl RoleService {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, pool: &Arc<ConnectionPool>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            postgres: Arc::clone(&database.local.postgres),
            app_password: Arc::clone(&database.app_password),
            watch: Arc::new(LoginWatch::new(cluster, &database.local.postgres, pool)),
            changing: tokio::sync::Mutex::default(),
        }
    }

    /// Spawns the tasks, which are idle until the store has a [`RolesRecord`].
    pub(crate) fn spawn_tasks(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn("logins", Arc::clone(&self.watch).run());
        if self.cluster.local_node.holds_database() {
            tasks.spawn("declared roles", drift::resume_and_compare(Arc::clone(self)));
        }
    }

    /// Sets the password of the application's role, for `hasup password` without a role.
    pub(crate) async fn set_application_password(&self, password: Option<Secret>) -> ApiResult {
        let current = RolesRecord::of(&self.cluster.store.state())?.logins_of(APPLICATION_ROLE).current;
        if current.name == APPLICATION_ROLE && !current.has_password() {
            return self.app_password.set_application_password(password).await;
        }
        self.forward(RolesRequest::SetPassword(RolePasswordBody { user: APPLICATION_ROLE.to_owned(), password })).await
    }

    /// Handles an operator's request.
    pub(crate) async fn handle(&self, request: RolesRequest) -> ApiResult {
        match request {
            RolesRequest::SetPassword(body)
                if body.user == APPLICATION_ROLE && !self.postgres.layout().is_adopted() =>
            {
                self.set_application_password(body.password).await
            }
            request => self.forward(request).await,
        }
    }

    /// Has the active node handle `request`.
    async fn forward(&self, request: RolesRequest) -> ApiResult {
        let state = self.cluster.store.read().await?;
        if let Some(older) = releases::member_too_old_for(&state, Gate::DatabaseService) {
            return Err(refusal_error(format!(
                "{} runs hasup {}, which cannot manage roles. Nothing was changed. Upgrade all nodes first",
                older.name, older.version
            )));
        }
        let Some(active) = state.assignment.as_ref().map(|record| record.value.node) else {
            return Err(refusal_error("The cluster has no active node yet. Nothing was changed"));
        };
        if active == self.cluster.local_node.me {
            return self.handle_as_active(request).await.map(ApiResponse::Roles);
        }

        let limit = request.response_timeout().mul_f32(0.9);
        let response = peer::call(&self.cluster, active, &RolesPeerRequest::Handle(request), limit).await;
        response.map(ApiResponse::Roles).map_err(|error| match error.code {
            ErrorCode::Unreachable => {
                let advice = "Whether it has changed anything is not known. Run the command again";
                ApiError::new(
                    ErrorCode::Unknown,
                    format!("The active node did not respond: {}. {advice}", error.message),
                )
            }
            _ => error,
        })
    }

    /// Returns whether this node's PostgreSQL accepts writes.
    fn is_active(&self) -> bool {
        self.cluster.role.plan.borrow().serves_until.is_some()
    }

    async fn handle_as_active(&self, request: RolesRequest) -> Result<RolesResponse, ApiError> {
        let _changing = self.changing.lock().await;
        if !self.is_active() {
            let message = "No node accepts writes at the moment. Nothing was changed. See `hasup status`";
            return Err(ApiError::new(ErrorCode::Unavailable, message));
        }
        let is_change = !request.is_read_only();
        let response = match request {
            RolesRequest::Apply(body) => apply::apply(self, &body).await.map(RolesResponse::Applied),
            RolesRequest::Export { database } => {
                apply::export(self, database.as_deref()).await.map(RolesResponse::Exported)
            }
            RolesRequest::SetPassword(body) => passwords::set(self, body).await.map(RolesResponse::Done),
            RolesRequest::Rotate(body) => passwords::rotate(self, &body).await.map(RolesResponse::Done),
            RolesRequest::FinishRotation(body) => passwords::finish(self, &body).await.map(RolesResponse::Done),
            RolesRequest::Logins => passwords::list(self).await.map(RolesResponse::Logins),
        }?;
        if is_change {
            drift::update_notes(self, None).await;
        }
        Ok(response)
    }
}
