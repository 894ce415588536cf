//! Finds the sockets of the container engines of this host.
//!
//! A host may run several engines: Docker and Podman, each as root and for any number of users.

use std::collections::HashSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::engine::EngineAddress;
use crate::host::FsRoot;

/// The sockets of engines, relative to `/run` or to a user's runtime directory.
const SOCKETS: [&str; 2] = ["docker.sock", "podman/podman.sock"];

/// Returns each socket once, although links and mounts may give it several paths. `host` is the host's file tree.
pub fn find_sockets(host: &FsRoot) -> Vec<EngineAddress> {
    let mut paths = vec![PathBuf::from("/var/run/docker.sock")];
    for root in [&FsRoot::system(), host] {
        let mut users = root.subdirs(Path::new("/run/user"));
        users.sort();
        let users = users.iter().map(|user| Path::new("/run/user").join(user));
        for dir in std::iter::once(PathBuf::from("/run")).chain(users) {
            paths.extend(SOCKETS.map(|socket| root.path(&dir.join(socket))));
        }
    }

    let mut seen = HashSet::new();
    paths.retain(|path| {
        path.metadata()
            .is_ok_and(|file| file.file_type().is_socket() && seen.insert((file.dev(), file.ino())))
    });
    paths.into_iter().map(EngineAddress::Unix).collect()
}

/// Returns a short name for the engine at `address`: `podman-1000` for `unix:///run/user/1000/podman/podman.sock`.
pub fn short_name(address: &str) -> String {
    let mut levels = address.rsplit('/');
    let name = levels.next().unwrap_or_default().trim_end_matches(".sock");
    match levels.find(|level| level.parse::<u32>().is_ok()) {
        Some(user) => format!("{name}-{user}"),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::host::fixture::FakeFs;

    #[test]
    fn the_sockets_of_all_users_are_found_once() {
        let tree = FakeFs::new(&[
            ("/run/podman/podman.sock", "not a socket"),
            ("/run/user/1000/podman/x", ""),
            ("/run/user/1001/x", ""),
        ]);
        let path = |path: &str| tree.root().path(Path::new(path));
        let sockets = [
            "/run/user/1000/podman/podman.sock",
            "/run/user/1001/docker.sock",
        ]
        .map(path);
        let _listeners = sockets
            .each_ref()
            .map(|socket| UnixListener::bind(socket).expect("a socket"));
        std::fs::create_dir(path("/run/user/1002")).expect("a directory");
        std::os::unix::fs::symlink(&sockets[0], path("/run/user/1002/docker.sock"))
            .expect("a link");

        let found = find_sockets(&tree.root())
            .into_iter()
            .map(|address| address.to_string());
        let found = found.filter(|address| address.contains(&*path("/").to_string_lossy()));
        assert_eq!(
            found
                .map(|address| short_name(&address))
                .collect::<Vec<_>>(),
            ["podman-1000", "docker-1001"]
        );
    }
}
