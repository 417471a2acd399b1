//! The private CA, certificates, and what is signed with them.

pub mod certificate_files;
pub mod certificates;
pub mod recovery_act;
