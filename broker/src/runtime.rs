//! The broker's async runtime, which continues to serve clients while a disk hangs.
//!
//! A small record is written in the thread of the task that received it, because that is faster than waking
//! another thread. If the disk hangs (for example because a snapshot freezes the file system), this thread
//! hangs too. The log ensures that at most one runtime thread writes in this way. The runtime has at least
//! two threads, so another one remains to serve clients.
//!
//! A second thread alone is not enough. Idle threads of the runtime sleep, and only one of them waits for sockets and
//! timers. If the waiting thread starts a task and hangs, nothing wakes the sleeping threads. So a thread outside of
//! the runtime periodically wakes one of the runtime's threads.

use std::io;
use std::thread::{Builder, available_parallelism, sleep};
use std::time::Duration;

use aklight_app::keep_alive::KeepAlive;
use tokio::runtime::Runtime;

/// How often a sleeping runtime thread is woken, so that it can take over from a thread that hangs on the disk. Clients
/// are then delayed by this interval at most.
const WAKE_INTERVAL: Duration = Duration::from_millis(500);

/// The size of the waking thread's stack. It is small, because the thread only sleeps and spawns empty tasks.
const WAKER_STACK_BYTES: usize = 64 << 10;

pub fn start() -> io::Result<Runtime> {
    let threads = available_parallelism().map_or(2, |cores| cores.get().max(2));
    // The main thread and the workers allocate first, so each gets an arena of its own.
    aklight_net::malloc::limit_arenas(threads + 1);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()?;
    let handle = runtime.handle().clone();
    Builder::new()
        .name("runtime waker".to_owned())
        .stack_size(WAKER_STACK_BYTES)
        .spawn(move || {
            loop {
                sleep(WAKE_INTERVAL);
                // Spawning an empty task wakes one of the runtime's sleeping threads.
                handle.spawn(async {});
            }
        })?;
    Ok(runtime)
}

/// Shows the broker's supervisor that the runtime still runs tasks. The messages continue while logs are recovered or a
/// disk hangs, because a restart would not help then.
pub async fn send_keep_alives(mut keep_alive: KeepAlive) {
    loop {
        keep_alive.send_if_due();
        tokio::time::sleep(Duration::from_millis(keep_alive.interval_ms())).await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::sync::mpsc::{Receiver, channel};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Echoes each byte. If the first client sends `!`, the thread blocks, as if on a hanging disk, until the channel
    /// `disk` receives a message.
    async fn serve(listener: TcpListener, disk: Receiver<()>) {
        let mut disk = Some(disk);
        loop {
            let (mut client, _) = listener.accept().await.expect("a client");
            let mut disk = disk.take();
            tokio::spawn(async move {
                while let Ok(byte) = client.read_u8().await {
                    if let Some(disk) = disk.take_if(|_| byte == b'!') {
                        let _ = disk.recv();
                    }
                    let _ = client.write_u8(byte).await;
                }
            });
        }
    }

    #[test]
    fn a_thread_that_hangs_stops_no_other_client() {
        let runtime = start().expect("it starts");
        let listener = runtime
            .block_on(TcpListener::bind("127.0.0.1:0"))
            .expect("a port");
        let address = listener.local_addr().expect("bound");
        let (unblock_disk, disk) = channel();
        runtime.spawn(serve(listener, disk));

        let echo = |client: &mut TcpStream, byte: u8| {
            client.write_all(&[byte]).expect("sent");
            let mut response = [0];
            client.read_exact(&mut response).map(|()| response[0])
        };
        let connect = || {
            let client = TcpStream::connect(address).expect("connected");
            client
                .set_read_timeout(Some(Duration::from_secs(20)))
                .expect("set");
            client
        };
        let mut first = connect();
        assert_eq!(echo(&mut first, b'a').expect("a response"), b'a');

        first.write_all(b"!").expect("sent");
        for _ in 0..3 {
            assert_eq!(echo(&mut connect(), b'b').expect("a response"), b'b');
        }
        unblock_disk.send(()).expect("the first one waits for it");
        let mut response = [0];
        first.read_exact(&mut response).expect("a response");
    }
}
