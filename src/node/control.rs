//! The control group: the control loop (observe, decide, act) and the execution of its steps.

pub(crate) mod act;
pub(crate) mod base_backup;
pub(crate) mod control_loop;
pub(crate) mod data_switch;
pub(crate) mod events;
pub(crate) mod held_role;
pub(crate) mod major_upgrade;
pub(crate) mod minority_writes;
pub(crate) mod mutation;
pub(crate) mod rebuild;
pub(crate) mod service_role;
mod site;
mod status_reuse;
pub(crate) mod step;
pub(crate) mod warm_up;
