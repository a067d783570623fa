//! The file `node-id`, which keeps a node's UUID in the data directory. Consul uses the same file.

use std::io;
use std::path::Path;

use anyhow::Context;
use hasup_base::sys::fs::write_durably;
use uuid::Uuid;

/// Returns the UUID in `data_dir`, after creating a random one if there is none.
pub(super) fn read_or_create(data_dir: &Path) -> anyhow::Result<String> {
    let path = data_dir.join("node-id");
    match std::fs::read_to_string(&path) {
        Ok(text) => Uuid::try_parse(text.trim()).map(|id| id.to_string()).with_context(|| {
            format!("{} holds no UUID. Nothing was started. Restore the file, or set `node_id`", path.display())
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = Uuid::new_v4().to_string();
            let written = std::fs::create_dir_all(data_dir).and_then(|()| write_durably(&path, id.as_bytes(), 0o600));
            written.map(|()| id).with_context(|| format!("write {}", path.display()))
        }
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_created_once_and_a_damaged_one_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path().join("new");
        assert_eq!(read_or_create(&data_dir).unwrap(), read_or_create(&data_dir).unwrap());
        std::fs::write(data_dir.join("node-id"), "FD7945B1-94cf-2ca0-635a-b473552f77e2\n").unwrap();
        assert_eq!(read_or_create(&data_dir).unwrap(), "fd7945b1-94cf-2ca0-635a-b473552f77e2");
        std::fs::write(data_dir.join("node-id"), "").unwrap();
        assert!(read_or_create(&data_dir).is_err());
    }
}
