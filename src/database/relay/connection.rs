//! Handling of one client connection, from accept to close.

use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;

use crate::forward::{FailedSide, forward_bidirectional};
use crate::routes::{RelayRouter, peek_cancel_request};

/// Forwards `client` to a server until either side closes, the server loses its role, or its data is too old for reads.
pub(crate) async fn serve_client(client: TcpStream, is_for_reads: bool, routes: RelayRouter) {
    // Disable Nagle's algorithm, so that a response does not wait for the previous one's ACK.
    if client.set_nodelay(true).is_err() {
        return;
    }
    let Some(mut way) = routes.connect_with_retry(&client, is_for_reads).await else { return };
    if is_for_reads {
        let told = way.reset.address;
        tokio::select! {
            request = peek_cancel_request(&client) => {
                if let Some(request) = request {
                    routes.broadcast_cancel_request(request, told).await;
                }
            }
            // A server speaks first only to close the connection, which is forwarded below.
            _ = way.server.readable() => {}
            () = way.reset.triggered() => {}
        }
    }
    let ended = tokio::select! {
        // The limit goes first, so that no request is forwarded after it.
        biased;
        () = routes.read_deadlines.expired(way.reset.address), if is_for_reads => None,
        () = way.reset.triggered() => None,
        ended = forward_bidirectional(&client, &way.server) => Some(ended),
    };
    match ended {
        None => {
            reset_on_drop(&client);
            reset_on_drop(&way.server);
        }
        // Reset the server side, as if the dead client had been connected directly.
        Some(Err(FailedSide::Client)) => reset_on_drop(&way.server),
        // Close normally, so that the client can still read the server's last message.
        Some(Err(FailedSide::Server) | Ok(())) => {}
    }
}

/// Makes the socket send a TCP reset instead of a FIN when it is dropped.
fn reset_on_drop(stream: &TcpStream) {
    // An error means that the connection is already gone.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
