-- Requests for records or rows, sent by wrk:
--
--   wrk --script write.lua URL -- TARGETS METHOD BODY [IDEMPOTENCY_KEY]
--
-- TARGETS is a file with a path and a token on each line. They are requested in random order. A request
-- with a key replaces each <a-unique-value> by a text of its own that has the same length.

local requests = {}
local sent = 0
local run = os.time()
local has_key

function init(args)
  has_key = args[4] ~= nil
  for line in io.lines(args[1]) do
    local path, token = line:match("^(%S+) (%S+)$")
    local headers = {
      ["Fencing-Token"] = token, ["Idempotency-Key"] = args[4], ["Content-Type"] = "application/json"
    }
    requests[#requests + 1] = wrk.format(args[2], path, headers, args[3])
  end
  math.randomseed(4711)
  for i = #requests, 2, -1 do
    local j = math.random(i)
    requests[i], requests[j] = requests[j], requests[i]
  end
end

function request()
  sent = sent + 1
  local text = requests[sent % #requests + 1]
  return has_key and text:gsub("<a%-unique%-value>", string.format("%08x%08x", run, sent)) or text
end

function done(summary)
  local errors = summary.errors
  if errors.status + errors.connect + errors.read + errors.write + errors.timeout == 0 then
    print("writes a second: " .. summary.requests / (summary.duration / 1e6))
  end
end
