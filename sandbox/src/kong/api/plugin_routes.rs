//! Serves the routes that plugins add to the Admin API with their `api.lua`.

use std::rc::Rc;

use axum::response::Response;

use super::crud::log_thrown;
use crate::kong::exchange::{Incoming, json_response};
use crate::kong::lua::{CoroutineEnd, run_to_end};
use crate::kong::node::WorkerState;
use crate::kong::proxy::LuaRequest;

/// Lets the plugins' `api.lua` answer; `None` when none of them knows the path.
pub(crate) async fn call(worker: &Rc<WorkerState>, request: &Incoming) -> Option<Response> {
    let proxy_route = None;
    // The handler reads the request from this Lua table, and leaves its answer in it.
    let lua_request = LuaRequest::new(worker, request, proxy_route).ok()?;
    let thread = worker.engine.coroutine("api").ok()?;
    match run_to_end(&thread, lua_request.table()).await {
        CoroutineEnd::Finished(values) => {
            // The Lua side returns `false` if no plugin has a route for the path.
            let is_unknown_path = matches!(values.front(), Some(mlua::Value::Boolean(false)));
            (!is_unknown_path).then(|| lua_request.response())
        }
        CoroutineEnd::Failed(error) => {
            log_thrown(&error);
            Some(json_response(
                500,
                &serde_json::json!({"message": "An unexpected error occurred"}),
            ))
        }
        // The handler has answered with a call such as `kong.response.exit`.
        CoroutineEnd::Exited => Some(lua_request.response()),
    }
}
