//! Defines how much unsynced data a simulated crash loses.

/// Effect of a crash on unsynced data.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum Loss {
    /// All of it is lost.
    All,
    /// Each write is kept, lost, or torn at 512-byte sectors. A prefix of each directory's changes
    /// is kept.
    Subset,
    /// All of it is kept, as after a process kill. It is still not durable, so a later power loss
    /// may drop it.
    Nothing,
}
