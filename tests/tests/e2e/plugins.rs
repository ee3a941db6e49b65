//! Checking, packing and installing plugins (docs/reference/plugins.md, docs/reference/go-plugins.md, docs/reference/rocks.md).

mod adopt;
mod batch;
mod download;
mod go;
mod handler_version;
mod install;
mod lint;
mod methods;
mod native;
mod nginx;
mod pack;
mod releases;
mod rocks;
