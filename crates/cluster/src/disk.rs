//! Reads small files at once.

use std::io;
use std::path::Path;

use aklight_log::Disk;

/// Returns the whole content of a file.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open_read(path)?;
    let length = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    let mut position = 0;
    while position < length {
        match file.read_at(&mut bytes[position..], position as u64)? {
            0 => break,
            read => position += read,
        }
    }
    bytes.truncate(position);
    Ok(bytes)
}
