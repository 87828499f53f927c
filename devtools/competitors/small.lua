-- A script for wrk. Its arguments: a file of signed request heads with "|" between them, and the size of a body.
local PIECE, STAMP = 4096, 16
local heads, pieces, number = {}, {""}, 0

function init(args)
  for head in io.open(args[1], "rb"):read("*a"):gmatch("[^|]+") do heads[#heads + 1] = head end
  local random = io.open("/dev/urandom", "rb")
  for _ = 1, tonumber(args[2]) / PIECE do pieces[#pieces + 1] = random:read(PIECE - STAMP) end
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
