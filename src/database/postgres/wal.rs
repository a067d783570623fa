//! WAL on disk: positions, timeline history, segments and archiving.

pub mod archive;
pub(crate) mod changes;
pub mod end;
pub mod partial_segment;
pub mod position;
pub mod readability;
pub mod removal;
pub mod sparse_segment;
pub mod stop_preview;
pub mod tablespace_record;
pub mod timeline_history;
