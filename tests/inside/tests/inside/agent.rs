//! The agent on one node, without a control plane: its adapter to Kong, and its main loop.

mod kong_adapter;
mod main_loop;
