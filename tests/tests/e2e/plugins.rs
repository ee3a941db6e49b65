//! Checking, packing and installing plugins (docs/plugins.md, docs/go-plugins.md, docs/rocks.md).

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
