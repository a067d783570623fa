//! Mistakes that a test puts in on purpose, to prove that the tests would notice. None is in what is shipped.

/// What is done wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// A folder that takes the place of another one is not walked through.
    TrustFolders,
    /// What a copy makes itself is not watched there.
    WatchNoCopies,
    /// What is written through one name of a file is not looked at under the others.
    ForgetNames,
    /// A file that is not mirrored any more counts as deleted.
    DropRoots,
    /// What was in a folder stays known when something else takes its place.
    KeepInside,
    /// A file with the inode, size and time of the one before is taken for that.
    TrustInodes,
    /// "Equal" is said while something is left to look at.
    SayEqualEarly,
    /// The role is handed over while something is left to look at.
    LeaveEarly,
    /// The setgid bit of a folder is not mirrored.
    DropSetgid,
    /// A node that was removed is told of changes.
    TellStrangers,
    /// A former source gives up its own changes before another source has answered.
    YieldEarly,
    /// A switchover relies on inotify events alone.
    TrustEvents,
    /// Memory-mapped files are not hashed again.
    IgnoreMappings,
    /// Changes of the mount table are ignored.
    IgnoreMounts,
}

/// Returns whether this process makes a mistake.
#[cfg(not(test))]
pub(crate) const fn has(_: Flaw) -> bool {
    false
}

#[cfg(test)]
pub(crate) fn has(flaw: Flaw) -> bool {
    static PUT_IN: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(|| std::env::var(VARIABLE).ok());
    PUT_IN.as_ref().is_some_and(|name| *name == format!("{flaw:?}"))
}

/// Names the mistake of a process.
#[cfg(test)]
pub(crate) const VARIABLE: &str = "HASUP_FILES_FLAW";
