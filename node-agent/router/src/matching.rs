//! A model of how Kong's routes match requests. A rehearsal invents requests with it, and the route
//! table finds the route of a logged request.
//!
//! Kong has three routers, which differ in details. Where they do, the model answers "maybe".

pub mod condition;
pub mod draft;
pub mod expression;
pub mod pattern;
pub mod route;
pub mod url;
