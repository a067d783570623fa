//! The table of what differs between PostgreSQL's major versions. No other code compares a major version with a number.
//!
//! A version that is newer than the tested ones is assumed to behave like the newest. To support it, compare its release
//! notes and headers with each row, and then raise [`NEWEST_TESTED_MAJOR`]. Binary formats are the exception: they are
//! never assumed, as a wrong offset yields wrong data instead of an error.

/// The oldest major version that hasup runs.
pub const OLDEST_MAJOR: u32 = 14;
/// The newest major version that this release of hasup was tested with.
pub const NEWEST_TESTED_MAJOR: u32 = 19;

/// The major versions that have a feature or a behavior.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Majors {
    All,
    /// The given version and all later ones.
    Since(u32),
    /// The versions below the given one.
    Before(u32),
}

impl Majors {
    pub const fn contains(self, major: u32) -> bool {
        match self {
            Self::All => true,
            Self::Since(first) => major >= first,
            Self::Before(end) => major < end,
        }
    }

    /// Returns an SQL condition that is true on a server of one of these versions.
    pub fn sql_condition(self) -> String {
        const SERVER_MAJOR: &str = "current_setting('server_version_num')::int / 10000";
        match self {
            Self::All => "true".to_owned(),
            Self::Since(first) => format!("({SERVER_MAJOR} >= {first})"),
            Self::Before(end) => format!("({SERVER_MAJOR} < {end})"),
        }
    }
}

// Settings

/// `stats_temp_directory` exists.
pub const STATS_TEMP_DIRECTORY: Majors = Majors::Before(15);
/// `promote_trigger_file` exists, and could promote a standby outside hasup.
pub const PROMOTE_TRIGGER_FILE: Majors = Majors::Before(16);
/// `transaction_timeout` exists.
pub const TRANSACTION_TIMEOUT: Majors = Majors::Since(17);
/// Event triggers can fire at login, and `event_triggers` disables them.
pub const LOGIN_TRIGGERS: Majors = Majors::Since(17);
/// `idle_replication_slot_timeout` exists.
pub const IDLE_SLOT_TIMEOUT: Majors = Majors::Since(18);
/// `max_active_replication_origins` limits the replication origins, instead of `max_replication_slots`.
pub const SEPARATE_ORIGIN_LIMIT: Majors = Majors::Since(18);
/// `ssl_sni` exists, and lets `pg_hosts.conf` replace the server's certificate and its list of CAs.
pub const SSL_SNI: Majors = Majors::Since(19);

// Catalogs and functions

/// `pg_database` records the version of each database's default collation.
pub const DATABASE_COLLATION_VERSION: Majors = Majors::Since(15);
/// `pg_backup_start` and `pg_backup_stop` replace `pg_start_backup` and `pg_stop_backup`.
pub const RENAMED_BACKUP_FUNCTIONS: Majors = Majors::Since(15);
/// Multixact members have 32-bit offsets, and so can run out.
pub const LIMITED_MULTIXACT_MEMBERS: Majors = Majors::Before(19);
/// The wait for other sessions to unpin a buffer is named `BufferCleanup`, instead of `BufferPin`.
pub const BUFFER_CLEANUP_WAIT: Majors = Majors::Since(19);

// Replication

/// Standbys can synchronize the primary's logical slots.
pub const SLOT_SYNC: Majors = Majors::Since(17);
/// Logical slots work with `wal_level = replica`: the first slot enables logical decoding, and dropping the last one
/// disables it. `effective_wal_level` shows the current state.
pub const ON_DEMAND_DECODING: Majors = Majors::Since(19);
/// PostgreSQL keeps the slot `pg_conflict_detection` for subscriptions with `retain_dead_tuples`, and lets nobody else
/// create or drop it.
pub const CONFLICT_DETECTION_SLOT: Majors = Majors::Since(19);

/// Returns an SQL condition that is true if logical decoding is enabled, or can become enabled without a restart.
pub fn may_decode_sql() -> String {
    let is_on_demand = ON_DEMAND_DECODING.sql_condition();
    format!("({is_on_demand} or current_setting('wal_level') = 'logical')")
}

// Programs

/// `postgres -C` loads the preload libraries to compute `shared_memory_size`.
pub const PRELOAD_CHECK: Majors = Majors::Since(15);
/// `pg_rewind` also uses the minimum recovery point to determine the latest timeline.
pub const REWIND_READS_RECOVERY_POINT: Majors = Majors::Since(16);
/// `initdb` enables data checksums unless it gets `--no-data-checksums`.
pub const CHECKSUMS_BY_DEFAULT: Majors = Majors::Since(18);
/// An upgrade to this version keeps most planner statistics, and `vacuumdb` has `--missing-stats-only`.
pub const STATISTICS_TRANSFER: Majors = Majors::Since(18);
/// An upgrade from this version keeps subscriptions enabled, with their positions and their lists of tables.
pub const SUBSCRIPTION_STATE_TRANSFER: Majors = Majors::Since(17);

// Types of WAL records

/// `XLOG_DBASE_CREATE_WAL_LOG` exists, and has the number that `XLOG_DBASE_DROP` had before.
pub const WAL_LOGGED_DATABASE_RECORD: Majors = Majors::Since(15);
/// `XLOG_CHECKPOINT_REDO` exists.
pub const CHECKPOINT_REDO_RECORD: Majors = Majors::Since(17);
/// `XLOG_ASSIGN_LSN` exists.
pub const ASSIGN_LSN_RECORD: Majors = Majors::Since(19);
/// `XLOG_LOGICAL_DECODING_STATUS_CHANGE` exists.
pub const LOGICAL_DECODING_STATUS_RECORD: Majors = Majors::Since(19);
/// `XLOG_HEAP2_VISIBLE` exists.
pub const HEAP_VISIBLE_RECORD: Majors = Majors::Before(19);

// Binary formats

/// The sizes, offsets and flags in the WAL and the files of one major version, on a 64-bit machine.
///
/// The other parts that hasup reads are the same in all of these versions: the headers of WAL pages and records, the
/// resource managers, the records of heap changes, prepared transactions and running transactions, heap pages, their
/// checksums, and stored values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BinaryFormat {
    pub(crate) major: u32,
    /// `XLOG_PAGE_MAGIC`. A beta release or a fork of PostgreSQL whose WAL differs has another one.
    pub(crate) wal_page_magic: u16,
    /// The bits in `bimg_info` that mark a compressed page image.
    pub(crate) image_compression_flags: u8,
    /// The size of `xl_xact_stats_item`, which commit and abort records list from version 15 on.
    pub(crate) dropped_statistics_bytes: usize,
    /// The size of `CheckPoint`, and the offset of its `nextXid`.
    pub(crate) checkpoint_bytes: usize,
    pub(crate) checkpoint_next_xid_offset: usize,
    /// `PG_CONTROL_VERSION`, and the offset of `crc` in `ControlFileData`.
    pub(crate) control_version: u32,
    pub(crate) control_checksum_offset: usize,
    /// The size of `RelMapFile`, which is `pg_filenode.map`, and the offset of its `crc`.
    pub(crate) relation_map_bytes: usize,
    pub(crate) relation_map_checksum_offset: usize,
}

const FORMAT_14: BinaryFormat = BinaryFormat {
    major: 14,
    wal_page_magic: 0xD10D,
    image_compression_flags: 0x02,
    dropped_statistics_bytes: 0,
    checkpoint_bytes: 88,
    checkpoint_next_xid_offset: 24,
    control_version: 1300,
    control_checksum_offset: 288,
    relation_map_bytes: 512,
    relation_map_checksum_offset: 504,
};
const FORMAT_15: BinaryFormat = BinaryFormat {
    major: 15,
    wal_page_magic: 0xD110,
    image_compression_flags: 0x1C,
    dropped_statistics_bytes: 12,
    ..FORMAT_14
};
const FORMAT_16: BinaryFormat = BinaryFormat {
    major: 16,
    wal_page_magic: 0xD113,
    relation_map_bytes: 524,
    relation_map_checksum_offset: 520,
    ..FORMAT_15
};
const FORMAT_17: BinaryFormat = BinaryFormat { major: 17, wal_page_magic: 0xD116, control_version: 1700, ..FORMAT_16 };
const FORMAT_18: BinaryFormat = BinaryFormat {
    major: 18,
    wal_page_magic: 0xD118,
    dropped_statistics_bytes: 16,
    control_version: 1800,
    control_checksum_offset: 292,
    ..FORMAT_17
};
const FORMAT_19: BinaryFormat = BinaryFormat {
    major: 19,
    wal_page_magic: 0xD122,
    checkpoint_bytes: 96,
    checkpoint_next_xid_offset: 32,
    control_version: 1905,
    control_checksum_offset: 308,
    ..FORMAT_18
};

/// The format of each tested version. Raising [`NEWEST_TESTED_MAJOR`] does not compile without a new one.
pub(crate) const BINARY_FORMATS: [BinaryFormat; (NEWEST_TESTED_MAJOR - OLDEST_MAJOR + 1) as usize] =
    [FORMAT_14, FORMAT_15, FORMAT_16, FORMAT_17, FORMAT_18, FORMAT_19];

impl BinaryFormat {
    /// Returns the format of PostgreSQL `major`, or `None` if it is unknown.
    pub(crate) fn of(major: u32) -> Option<Self> {
        BINARY_FORMATS.into_iter().find(|format| format.major == major)
    }
}
