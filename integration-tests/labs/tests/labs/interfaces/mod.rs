//! The API, the page and the Chinese screens.

pub(crate) mod api;
pub(crate) mod language;
pub(crate) mod walkthrough;
pub(crate) mod web;
