//! Passes bytes between two sockets, in both directions at once.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Read};
use std::net::Shutdown;
use std::pin::pin;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// The most that is taken from a socket at once, and so the most that a connection holds back in each direction while its reader is slow.
const CHUNK_BYTES: usize = 128 << 10;

/// While PostgreSQL has more to say, it sends 8 KiB at once: passing on each by itself would wake everybody for it, and cost a large result
/// a fifth of its speed. So more of it is let come first.
const GATHER: Duration = Duration::from_millis(1);
/// What is shorter ends a flow: an answer that a client waits for is passed on at once.
const FULL_BYTES: usize = 4 << 10;
/// From here on a flow is large, and one pause more at its end is not noticed.
const LARGE_BYTES: usize = 4 << 20;

thread_local! {
    /// Shared by all connections of a thread: what can be passed on at once needs no memory of its own.
    static CHUNK: RefCell<Box<[u8]>> = RefCell::new(vec![0; CHUNK_BYTES].into_boxed_slice());
}

/// Whose end broke off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Broken {
    Client,
    Server,
}

/// Passes all bytes on until both sides have closed their end.
///
/// # Errors
/// One side has broken off, and all that it had sent was passed on.
pub(crate) async fn both_ways(client: &TcpStream, server: &TcpStream) -> Result<(), Broken> {
    let mut up = pin!(one_way(client, server));
    let mut down = pin!(one_way(server, client));
    // Whoever has ended its direction may still read. One that is gone as a whole is known by an error: of what it is sent, or of keepalive.
    let (ended, side) = tokio::select! {
        ended = &mut up => (ended, Broken::Client),
        ended = &mut down => (ended, Broken::Server),
    };
    ended.map_err(|_| side)?;
    match side {
        Broken::Client => tokio::select! {
            ended = down => ended.map_err(|_| Broken::Server),
            _ = client.ready(Interest::ERROR) => Err(Broken::Client),
        },
        Broken::Server => tokio::select! {
            ended = up => ended.map_err(|_| Broken::Client),
            _ = server.ready(Interest::ERROR) => Err(Broken::Server),
        },
    }
}

/// Passes on what `from` sends, its end included. Returns early where `to` takes no more: what that has sent last is still to be read, and
/// its end follows.
///
/// # Errors
/// `from` has broken off.
async fn one_way(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    // how much has come since the last short answer, and whether all that was there has been taken
    let (mut flow, mut is_taken) = (0, false);
    loop {
        if flow >= LARGE_BYTES && is_taken {
            sleep(GATHER).await;
        }
        from.readable().await?;
        let rest = match CHUNK.with_borrow_mut(|chunk| pass_chunk(from, to, chunk)) {
            Passed::All(passed) => {
                is_taken = passed < CHUNK_BYTES;
                flow = if passed >= FULL_BYTES { flow + passed } else { 0 };
                continue;
            }
            // it was seen as readable before the last of it was taken
            Passed::Nothing => continue,
            Passed::Some(rest) => rest,
            Passed::End => {
                // one that is gone needs no end
                let _ = SockRef::from(to).shutdown(Shutdown::Write);
                return Ok(());
            }
            Passed::Refused => return Ok(()),
            Passed::Broken(error) => return Err(error),
        };
        if write_all(to, &rest).await.is_err() {
            return Ok(());
        }
    }
}

/// What became of a chunk.
enum Passed {
    /// So many bytes went on at once.
    All(usize),
    /// None were there.
    Nothing,
    /// The reader is slow: this is left.
    Some(Vec<u8>),
    End,
    Refused,
    Broken(io::Error),
}

fn pass_chunk(from: &TcpStream, to: &TcpStream, chunk: &mut [u8]) -> Passed {
    let read = match take(from, chunk) {
        Ok(0) => return Passed::End,
        Ok(read) => read,
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Passed::Nothing,
        Err(error) => return Passed::Broken(error),
    };
    match to.try_write(&chunk[..read]) {
        Ok(written) if written == read => Passed::All(read),
        Ok(written) => Passed::Some(chunk[written..read].to_vec()),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Passed::Some(chunk[..read].to_vec()),
        Err(_) => Passed::Refused,
    }
}

/// Reads what is there. Where that is less than there was room for, it was all, and the socket counts as empty until the kernel tells of more: to ask
/// once more would be a third of the calls for a small query.
fn take(from: &TcpStream, chunk: &mut [u8]) -> io::Result<usize> {
    let mut all = None;
    let tried = from.try_io(Interest::READABLE, || match (&*SockRef::from(from)).read(chunk)? {
        read if read > 0 && read < chunk.len() => {
            all = Some(read);
            Err(ErrorKind::WouldBlock.into())
        }
        read => Ok(read),
    });
    all.map_or(tried, Ok)
}

async fn write_all(to: &TcpStream, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        to.writable().await?;
        match to.try_write(rest) {
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
