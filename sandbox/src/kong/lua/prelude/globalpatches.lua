-- Replaces kong/globalpatches.lua: one object sets the timers of `ngx.timer` and `kong.timer`.
local timers = require "resty.timerng"

_G.timerng = {
  named_at = function(_, _, ...) return timers.at(...) end,
  named_every = function(_, _, ...) return timers.every(...) end,
  at = function(self, ...) return self:named_at(nil, ...) end,
  every = function(self, ...) return self:named_every(nil, ...) end,
}
function _G.ngx.timer.at(...) return _G.timerng:at(...) end
function _G.ngx.timer.every(...) return _G.timerng:every(...) end
