-- A script for wrk. Arguments: a file of signed request heads with "|" between them, the size of a body, and seconds.
local ffi = require("ffi")
ffi.cdef("int clock_gettime(int, long *); int getpid(void); int kill(int, int);")
local CLOCK_MONOTONIC, SIGINT, NEVER_MS = 1, 2, 3600000
local PIECE, STAMP = 4096, 16
local heads, pieces, number = {}, {""}, 0

local function now()
  local time = ffi.new("long[2]")
  ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
  return tonumber(time[0]) + tonumber(time[1]) / 1e9
end

-- Start no request after `seconds`, and end when all are answered. wrk itself would cut them off, which leaves
-- half-written objects, and CPU time for requests that are not counted.
local function drain_after(seconds)
  local deadline, pending = nil, 0
  function delay()
    deadline = deadline or now() + seconds
    if now() < deadline then
      pending = pending + 1
      return 0
    end
    if pending == 0 then
      wrk.thread:stop()
      ffi.C.kill(ffi.C.getpid(), SIGINT)
    end
    return NEVER_MS
  end
  function response() pending = pending - 1 end
end

function init(args)
  for head in io.open(args[1], "rb"):read("*a"):gmatch("[^|]+") do heads[#heads + 1] = head end
  local random = io.open("/dev/urandom", "rb")
  for _ = 1, tonumber(args[2]) / PIECE do pieces[#pieces + 1] = random:read(PIECE - STAMP) end
  -- Not for GETs: wrk would copy each body for `response`.
  if #pieces > 1 then drain_after(tonumber(args[3])) end
end

-- Random pieces with the request's number before each: a body can be neither compressed nor deduplicated.
function request()
  pieces[1] = heads[number % #heads + 1]
  number = number + 1
  return table.concat(pieces, string.format("%016d", number))
end

function done(summary)
  local failed = summary.errors
  print(string.format('{"requests": %d, "bytes": %.0f, "microseconds": %d, "errors": %d}', summary.requests,
    summary.bytes, summary.duration, failed.connect + failed.read + failed.write + failed.status + failed.timeout))
end
