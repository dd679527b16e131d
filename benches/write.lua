-- Requests for records or rows, sent by wrk:
--
--   wrk --script write.lua URL -- TARGETS METHOD BODY
--
-- TARGETS is a file with a path and a token on each line, or a dash for no token. They are requested in
-- random order.

local requests = {}
local last = 0

function init(args)
  for line in io.lines(args[1]) do
    local path, token = line:match("^(%S+) (%S+)$")
    local headers = { ["Fencing-Token"] = token ~= "-" and token or nil, ["Content-Type"] = "application/json" }
    requests[#requests + 1] = wrk.format(args[2], path, headers, args[3])
  end
  math.randomseed(4711)
  for i = #requests, 2, -1 do
    local j = math.random(i)
    requests[i], requests[j] = requests[j], requests[i]
  end
end

function request()
  last = last % #requests + 1
  return requests[last]
end

function done(summary)
  local errors = summary.errors
  if errors.status + errors.connect + errors.read + errors.write + errors.timeout == 0 then
    print("writes a second: " .. summary.requests / (summary.duration / 1e6))
  end
end
