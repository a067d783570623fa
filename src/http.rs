//! The API over HTTP: hasup's own under `/v1`, role endpoints for load balancers, metrics; and the client for it.
//!
//! Who may do what: the admin socket may everything, by its file mode. Over TCP, role endpoints, `/v1/health` and `/v1/ca` are
//! open; `/v1/status` and `/metrics` are open from loopback; everything else needs the bearer token. No clear text leaves the
//! machine: [`serve_tcp`] refuses to serve without TLS on an address that is not loopback, and plain HTTP is taken only from
//! this machine itself. The one exception is an operator's explicit wish: [`serve_balancers`] says which roles the nodes have, and no more.

mod access;
mod amp;
mod balancer;
pub mod client;
mod crowd;
#[cfg(test)]
mod fixture;
mod later;
mod metrics;
mod server;
mod v1;

pub use access::{Access, BasicCredentials};
pub use server::{ServeError, bind_admin_socket, serve_admin, serve_balancers, serve_tcp};

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, Response};
use axum::middleware::map_response_with_state;
use tokio::sync::Semaphore;

use crate::ha::state::NodeState;
use crate::node::handle::Handle;
use crate::role::Role;
use crate::store::Store;

const MINORITY: HeaderName = HeaderName::from_static("hasup-minority");

/// What every connection shares. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Api {
    handle: Handle,
    store: Store,
    role: Role,
    access: Arc<Access>,
    /// Limits the requests of callers without the API token, over all listeners.
    open_requests: Arc<Semaphore>,
}

impl Api {
    /// Returns an API that asks `handle` for the node, `store` for keys and `role` for who is active, and lets in whom `access` names.
    pub fn new(handle: Handle, store: Store, role: Role, access: Access) -> Self {
        let open_requests = Arc::new(Semaphore::new(v1::OPEN_REQUESTS_MAX));
        Self { handle, store, role, access: Arc::new(access), open_requests }
    }

    fn router(&self) -> Router {
        Router::new()
            .merge(v1::router())
            .merge(amp::router())
            .merge(metrics::router())
            .merge(balancer::router(false))
            .with_state(self.clone())
            .layer(map_response_with_state(self.clone(), say_minority))
    }

    /// Returns the role endpoints alone, for clear text.
    fn balancer_router(&self) -> Router {
        balancer::router(true).with_state(self.clone()).layer(map_response_with_state(self.clone(), say_minority))
    }
}

/// Says with every answer what this node does in a minority, in the words of the option of that name.
async fn say_minority<B>(State(api): State<Api>, mut response: Response<B>) -> Response<B> {
    let status = api.handle.status();
    let does = match status.state {
        NodeState::ActiveMinority => "active",
        NodeState::Minority if status.postgres.is_running => "read_only",
        NodeState::Minority => "stop",
        _ => return response,
    };
    response.headers_mut().insert(MINORITY, HeaderValue::from_static(does));
    response
}
