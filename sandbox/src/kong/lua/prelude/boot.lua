-- Sets up the searchers and the globals of a fresh VM. Receives the host's functions, the sources of this prelude by
-- module name, and the search paths that were rendered into nginx.conf.
local host, load_source, options = ...

-- Most processes end before they have much garbage, and the default pause of 200 spends a third of their time on it.
collectgarbage("setpause", 400)
-- Nor do they live long enough to gain from compiled code. Only a loop that is really busy gets it.
jit.opt.start("hotloop=5000")

local function user_path() return options.user_path end

local bundled = {}
for _, name in ipairs(options.bundled) do bundled[name] = true end

package.path, package.cpath = options.path, options.cpath
package.preload["kong.standin.host"] = function() return host end
local preloaded = {
  ["kong.tools.module"] = "module", ["kong.db.schema.plugin_loader"] = "plugin_loader",
  ["kong.db.dao.plugins"] = "dao_plugins", ["kong.db.schema.others.declarative_config"] = "declarative",
  ["kong.db.declarative"] = "declarative_init", ["kong.cmd.config"] = "cmd_config",
  ["kong.cmd.utils.migrations"] = "migrations", ["kong.standin.globalpatches"] = "globalpatches",
  ["kong.db.schema.typedefs"] = "typedefs", ["kong.init"] = "init", ["resty.timerng"] = "timerng",
}
for name in string.gmatch([[ages bundled bundled_schemas dao db entities entity_checks external inference pdk records
  request runtime schema schema_json transformations typedef_records validation validators version]], "%S+") do
  preloaded["kong.standin." .. name] = name
end
for module, source in pairs(preloaded) do
  package.preload[module] = function(name) return load_source(source)(name) end
end
-- A `kong.lua` on the configured path comes before Kong's own module. A `kong/init.lua` there belongs
-- to a real Kong, which cannot run here.
package.preload["kong"] = function(name)
  local file = package.searchpath(name, options.user_path)
  if file and file:find("kong%.lua$") then return assert(loadfile(file))(name) end
  return require "kong.init"
end

local modules = load_source("modules")(host, user_path, bundled, load_source("provided")())
package.loaded["kong.standin.modules"] = modules
for name, loader in pairs(load_source("builtin")(host, modules)) do modules.builtin[name] = loader end
local constants = modules.builtin["kong.constants"]
modules.builtin["kong.constants"] = function() return rawset(constants(), "BUNDLED_PLUGINS", bundled) end
local shipped = require "kong.standin.bundled"
for name in pairs(bundled) do
  modules.builtin["kong.plugins." .. name .. ".handler"] = function() return shipped.handler(name) end
  modules.builtin["kong.plugins." .. name .. ".schema"] = function() return shipped.schema(name) end
end
if host.version_num < 3000000 then
  package.preload["kong.vendor.classic"] = load_source("classic")
  package.preload["kong.plugins.base_plugin"] = load_source("base_plugin")
end
package.preload["kong.pdk.tracing"] = function() return modules.proxy("kong.tracing") end
-- The balancer gives a target its `ip`. Here the proxy resolves names when it connects.
package.preload["kong.runloop.balancer"] = function(name)
  return rawset(modules.proxy(name), "execute", function() return true end)
end
modules.builtin["resty.http"] = function() return load_source("http")(modules) end
table.insert(package.loaders, 2, modules.searcher)

_G.ngx = load_source("ngx")()
package.preload["ngx"] = nil
-- Sockets accept every call in the command line.
_G.ngx.socket = host.in_cli and modules.proxy("ngx.socket") or load_source("socket")()

return function(name) return load_source(name) end
