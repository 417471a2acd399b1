//! Every situation against every loss, at the documented times.
//!
//! The truth comes from the model alone. The order of hosts is db2, db3, db1.

mod alarms;
mod deadlines;
mod drawn;
mod matrix;
mod oracle;
pub(crate) mod site;
