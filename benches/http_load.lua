-- wrk script: every request picks a random activity and a user that was never seen before.
-- Arguments: "likes", "details" or "board", a unique user prefix, then the activity ids.
local method, template, ids, sent = nil, nil, {}, 0

function init(args)
  method = args[1] == "likes" and "PUT" or "GET"
  template = "/api/activities/%s" .. (method == "PUT" and "/likes/" or "?user=") .. args[2] .. "-%d"
  if args[1] == "board" then template = "/" end -- The user is the one in the session cookie.
  for i = 3, #args do ids[#ids + 1] = args[i] end
end

function request()
  sent = sent + 1
  return wrk.format(method, template:format(ids[math.random(#ids)], sent))
end

function done(summary, latency)
  local e = summary.errors
  print(('{"requests": %d, "seconds": %f, "errors": %d, "p99_ms": %f}'):format(
    summary.requests, summary.duration / 1e6,
    e.connect + e.read + e.write + e.status + e.timeout, latency:percentile(99) / 1e3))
end
