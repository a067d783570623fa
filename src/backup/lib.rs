//! Backup targets.
