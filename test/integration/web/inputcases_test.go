package web

import "strings"

// The requests in this file run on the data of fixture.reset.

// hints only affect timing, which the tests in the simulator check. Each has a query and headers with which it must fail.
var hints = map[string][]string{
	"timeout":           {"?timeout=soon"},
	"expected":          {"?expected=soon"},
	"since":             {"?since=soon"},
	"Idempotency-Retry": {"", "Idempotency-Retry", "1"},
}

// testedSeparately is input that a pair of requests cannot show. TestInputWithLaterEffects checks it.
var testedSeparately = []string{
	"getSamples node", "acquireLatch body", "executeTxn latch", "grantLease lock", "getLock holder", "popMessage max_attempts",
	"listTakenMessages limit", "listTakenMessages token", "popMessage worker", "popMessages worker", "popMessages max_attempts", "settleMessages worker",
	"popFromQueues worker", "popFromQueues max_attempts", "settleInQueues worker", "settleInQueues dead",
}

// inputCases has a valid request for each operation, in the form that fixture.observe takes, and a change for each input. A change
// is appended to the query, unless it has the form "BASE -> CHANGED".
var inputCases = map[string]struct {
	base    string
	changes map[string]string
}{
	"getKey": {"keys/a?", map[string]string{
		"revision": "revision=$OLD", "as-of": "as-of=1h", "stale": "keys/a|Accept: application/json -> keys/a?stale|Accept: application/json",
		"If-None-Match": `|If-None-Match: "$REVISION"`,
	}},
	"putKey": {"keys/b/1?", map[string]string{
		"ttl": "ttl=5h", "keep_ttl": "keep_ttl", "lease": "lease=$LEASE", "prev": "prev",
		"If-Match": `|If-Match: "5"`, "If-None-Match": "|If-None-Match: *", "body": "||x",
	}},
	"changeTTL": {"keys/a?ttl=1h", map[string]string{"ttl": "keys/a?ttl=1h -> keys/a?ttl=2h", "prev": "prev", "If-Match": `|If-Match: "5"`}},
	"deleteKey": {"keys/a?", map[string]string{"prev": "prev", "If-Match": `|If-Match: "5"`}},
	"addToKey": {"keys/b?add=1", map[string]string{
		"add": "keys/b?add=1 -> keys/b?add=2", "min": "min=5", "max": "max=0", "ttl": "ttl=5h", "ensure_ttl": "ensure_ttl=5h",
	}},
	"listKeys": {"keys?end=d", map[string]string{
		"prefix": "keys?prefix=a -> keys?prefix=b", "start": "start=b", "end": "keys?end=d -> keys?end=b", "revision": "revision=$OLD",
		"as-of": "as-of=1h", "stale": "stale", "limit": "limit=1", "token": "keys?limit=1 -> keys?limit=1&token=$NEXT", "reverse": "reverse",
		"keys_only": "keys_only", "count_only": "count_only", "folders": "keys?prefix=b -> keys?prefix=b&folders",
		"contains": "keys?prefix=b&contains=1 -> keys?prefix=b&contains=2",
		"internal": "keys?contains=queue -> keys?contains=queue&internal",
	}},
	"deleteKeys": {"keys?end=d", map[string]string{
		"prefix": "keys?prefix=a -> keys?prefix=b", "start": "start=b", "end": "keys?end=d -> keys?end=b", "all": "keys?end=d&all=false -> keys?all",
	}},
	"getUsage":   {"usage?limit=1", map[string]string{"prefix": "prefix=b/", "limit": "usage?limit=1 -> usage?limit=2", "token": "token=$NEXT"}},
	"getHistory": {"history/a?limit=1", map[string]string{"limit": "history/a?limit=1 -> history/a?limit=2", "token": "token=$NEXT"}},
	"watch": {"watch?", map[string]string{
		"key": "key=a", "prefix": "prefix=c", "start": "start=c", "end": "end=b", "revision": "watch?key=a -> watch?key=a&revision=$OLD",
		"since": "watch?key=a -> watch?key=a&since=$OLD", "until": "watch?key=a -> watch?key=a&until=$OLD",
		"initial": "initial", "prev": "prev", "Last-Event-ID": "watch?key=a -> watch?key=a|Last-Event-ID: $OLD",
	}},
	"executeTxn": {`txn?||{"then":[{"get":{"key":"a"}}]}`, map[string]string{
		"fence": `txn||{"then":[{"delete":{"key":"a"}}]} -> txn?fence=held=1||{"then":[{"delete":{"key":"a"}}]}`,
		"body":  `txn||{"then":[{"get":{"key":"a"}}]} -> txn||{"then":[{"get":{"key":"c"}}]}`,
	}},
	"executeTxnBatch": {`txn-batch?||{"txns":[{"body":"{\"then\":[{\"delete\":{\"key\":\"a\"}}]}"}]}`, map[string]string{
		"body": `txn-batch||{"txns":[{"body":"{}"}]} -> txn-batch||{"txns":[{"body":"{\"then\":[{\"delete\":{\"key\":\"a\"}}]}"}]}`,
	}},
	"findConflict": {`conflicts?||{"if":[{"key":"a","version":0}]}`, map[string]string{
		"body": `conflicts||{"if":[{"key":"a","version":0}]} -> conflicts||{"if":[{"key":"c","version":99}]}`,
	}},
	"issueIdempotencyKey": {base: "idempotency-keys?"},
	"acquireLatch":        {base: `latches?||{"if":[{"key":"$UNIQUE","version":0}],"then":[{"delete":{"key":"$UNIQUE"}}]}`},
	"releaseLatch":        {base: "latches/$LATCH?"},

	"listLeases": {"leases?limit=1", map[string]string{
		"limit": "leases?limit=1 -> leases?limit=2", "token": "leases?token= -> leases?token=ffffffffffffffff",
		"contains": "contains=none",
	}},
	"grantLease":  {"leases?ttl=1h", map[string]string{"ttl": "leases?ttl=1h -> leases?ttl=5h"}},
	"getLease":    {"leases/$HOLDER?", map[string]string{"token": "token=.eg"}},
	"renewLease":  {base: "leases/$LEASE?"},
	"revokeLease": {base: "leases/$LEASE?"},
	"getLock":     {"locks/held?", map[string]string{"wait": "holder=$TOKEN&wait=1s", "after": "after=$TOKEN"}},
	"acquireLock": {"locks/free?ttl=1h", map[string]string{
		"lease": "locks/free?ttl=2h -> locks/free?lease=$LEASE", "ttl": "locks/free?ttl=1h -> locks/free?ttl=5h",
		"wait": "locks/held?ttl=10s -> locks/held?ttl=10s&wait=1s", "owner": "owner=me", "shared": "shared",
		"enqueue": "locks/held?ttl=10s -> locks/held?ttl=10s&enqueue",
		"token":   "locks/free?lease=$LEASE -> locks/free?lease=$LEASE&token=1",
	}},
	"releaseLock": {"locks/held?token=$TOKEN", map[string]string{"token": "locks/held?token=$TOKEN -> locks/held?token=1"}},

	"listQueues": {"queues?limit=1", map[string]string{
		"prefix": "prefix=r", "limit": "queues?limit=1 -> queues?limit=2", "token": "token=$NEXT", "contains": "contains=R",
		"sort": "queues?limit=1&sort=dead -> queues?limit=1&sort=-dead",
	}},
	"getMessage": {"queues/q/messages/$DEAD?", map[string]string{"preview": "preview=1"}},
	"listTakenMessages": {"", map[string]string{
		"contains": "queues/q/taken?contains=m2 -> queues/q/taken?contains=m3",
		"preview":  "queues/q/taken?contains=m2 -> queues/q/taken?contains=m2&preview=1",
	}},
	"listWaitingMessages": {"queues/q/waiting?", pageChanges("waiting")},
	"listDelayedMessages": {"queues/q/delayed?", pageChanges("delayed")},
	"listDeadLetters":     {"queues/q/dead?", pageChanges("dead")},
	"pushMessage": {"queues/q?", map[string]string{
		"priority": "priority=3", "delay": "delay=1h", "at": "at=2035-01-01T00:00:00Z", "job": "job=j4",
		"replace": "queues/q?job=j4 -> queues/q?job=j4&replace", "body": "||x",
	}},
	"putJob": {"queues/q/job?job=j4", map[string]string{
		"job": "queues/q/job?job=j4 -> queues/q/job?job=j5", "priority": "priority=3", "delay": "delay=1h", "at": "at=2035-01-01T00:00:00Z", "body": "||x",
	}},
	"getJob": {"queues/q/job?job=j4", map[string]string{"job": "queues/q/job?job=j4 -> queues/q/job?job=j3"}},
	"cancelJob": {"queues/q/cancel?job=j4", map[string]string{
		"job":     "queues/q/cancel?job=j4 -> queues/q/cancel?job=j5",
		"body":    `queues/q/cancel||{"ids":[]} -> queues/q/cancel||{"ids":["$DEAD"]}`,
		"running": `queues/q/cancel||{"ids":["$TAKEN"]} -> queues/q/cancel?running||{"ids":["$TAKEN"]}`,
	}},
	"retryDeadLetters": {`queues/q/dead/retry?||{"all":true}`, deadSetChanges("retry")},
	"dropDeadLetters":  {`queues/q/dead/drop?||{"all":true}`, deadSetChanges("drop")},
	"popMessage": {"queues/q/pop?", map[string]string{
		"wait": "queues/none/pop -> queues/none/pop?wait=1s", "visibility": "visibility=8h", "max_in_flight": "max_in_flight=2",
	}},
	"popMessages": {"queues/q/batch/pop?count=1", map[string]string{
		"wait":          "queues/none/batch/pop?count=1 -> queues/none/batch/pop?count=1&wait=1s",
		"visibility":    "visibility=8h",
		"count":         "queues/q/batch/pop?count=1 -> queues/q/batch/pop?count=2",
		"dead":          "dead=true",
		"max_in_flight": "max_in_flight=2",
	}},
	"findSource": {"queue-sets/q/source?", map[string]string{
		"wait":          "queue-sets/none/source -> queue-sets/none/source?wait=1s",
		"max_in_flight": "max_in_flight=2",
		"dead":          "queue-sets/r/source -> queue-sets/r/source?dead=true",
	}},
	"popFromQueues": {"queue-sets/q/pop?count=1", map[string]string{
		"wait":          "queue-sets/none/pop?count=1 -> queue-sets/none/pop?count=1&wait=1s",
		"visibility":    "visibility=8h",
		"count":         "queue-sets/q/pop?count=1 -> queue-sets/q/pop?count=2",
		"source":        "source=0",
		"dead":          "dead=true",
		"max_in_flight": "max_in_flight=2",
	}},
	"settleInQueues": {`queue-sets/q/settle?||{"jobs":[]}`, map[string]string{
		"body": `queue-sets/q/settle||{"jobs":[]} -> queue-sets/q/settle||{"jobs":[{"queue":"q","id":"$TAKEN","outcome":"ack"}]}`,
	}},
	"pauseQueue":  {base: "queues/q/pause?"},
	"resumeQueue": {base: "queues/q/resume?"},
	"settleMessages": {`queues/q/settle?||{"jobs":[]}`, map[string]string{
		"body": `queues/q/settle||{"jobs":[]} -> queues/q/settle||{"jobs":[{"id":"$TAKEN","outcome":"ack"}]}`,
	}},
	"nackMessage": {"queues/q/$TAKEN/nack?", map[string]string{
		"delay": "delay=1h", "max_attempts": "max_attempts=1",
		"body": "queues/q/$TAKEN/nack?max_attempts=1 -> queues/q/$TAKEN/nack?max_attempts=1||declined",
	}},
	"renewMessage":    {"queues/q/$TAKEN/renew?", map[string]string{"visibility": "visibility=8h"}},
	"releaseMessage":  {base: "queues/q/$TAKEN/release?"},
	"ackMessage":      {base: "queues/q/$TAKEN?"},
	"cancelMessage":   {"queues/r/$PUSHED/cancel?", map[string]string{"running": "queues/q/$TAKEN/cancel -> queues/q/$TAKEN/cancel?running"}},
	"retryDeadLetter": {base: "queues/q/dead/$DEAD/retry?"},
	"dropDeadLetter":  {base: "queues/q/dead/$DEAD?"},
	"purgeQueue":      {"queues/q/purge?", map[string]string{"Purge-Limit": "|Purge-Limit: 3"}},
}

func deadSetChanges(action string) map[string]string {
	path := "queues/q/dead/" + action
	return map[string]string{"body": path + `||{"all":true} -> ` + path + `||{"ids":["$DEAD"]}`}
}

func pageChanges(state string) map[string]string {
	first := "queues/q/" + state + "?limit=1"
	return map[string]string{"limit": "limit=1", "token": first + " -> " + first + "&token=$NEXT", "contains": "contains=none", "preview": "preview=1"}
}

// requestsFor returns two requests that differ in one input.
func requestsFor(operation, input string) (base, changed string, ok bool) {
	c, ok := inputCases[operation]
	change := c.changes[input]
	if input == "Idempotency-Key" {
		path, body, _ := strings.Cut(c.base, "||")
		return c.base, path + "|Idempotency-Key: $UNIQUE|" + body, ok
	}
	if input == "fence" && change == "" {
		path, body, _ := strings.Cut(c.base, "||")
		return c.base, path + "&fence=held=1||" + body, ok
	}
	if base, changed, ok := strings.Cut(change, " -> "); ok {
		return base, changed, true
	}
	return c.base, c.base + "&" + change, change != ""
}

// txnFieldCases has two values for each field of a transaction, and the other fields of its object.
var txnFieldCases = map[string]struct{ others, base, changed string }{
	"fences.lock":  {`"token":$TOKEN`, `"held"`, `"free"`},
	"fences.token": {`"lock":"held"`, `$TOKEN`, `1`},

	"if.key":              {`"text":"2"`, `"a"`, `"c"`},
	"if.key_base64":       {`"text":"2"`, `"YQ=="`, `"Yw=="`},
	"if.op":               {`"key":"a","text":"2"`, ``, `"!="`},
	"if.text":             {`"key":"a"`, `"2"`, `"3"`},
	"if.value":            {`"key":"a"`, `"2"`, `"3"`},
	"if.value_base64":     {`"key":"a"`, `"Mg=="`, `"Mw=="`},
	"if.version":          {`"key":"a"`, `2`, `3`},
	"if.create_revision":  {`"key":"a"`, `$OLD`, `$REVISION`},
	"if.mod_revision":     {`"key":"a"`, `$OLD`, `$REVISION`},
	"if.lease":            {`"key":"a"`, `""`, `"$LEASE"`},
	"if.prefix":           {`"none_newer":$REVISION`, `"a"`, `"c"`},
	"if.start":            {`"none_newer":$REVISION,"end":"d"`, ``, `"cc"`},
	"if.start_base64":     {`"none_newer":$REVISION,"end":"d"`, ``, `"Y2M="`},
	"if.end":              {`"none_newer":$REVISION,"start":"a"`, ``, `"b"`},
	"if.end_base64":       {`"none_newer":$REVISION,"start":"a"`, ``, `"Yg=="`},
	"if.none_newer":       {`"prefix":"a"`, `$OLD`, `$REVISION`},
	"if.count":            {`"none_newer":$REVISION,"prefix":"a"`, ``, `2`},
	"if.job.queue":        {`"name":"j4","state":"pending"`, `"q"`, `"r"`},
	"if.job.name":         {`"queue":"q","state":"pending"`, `"j4"`, `"j3"`},
	"if.job.has_next":     {`"queue":"q","name":"j3","state":"taken"`, ``, `true`},
	"if.job.mod_revision": {`"queue":"q","name":"j4","state":"pending"`, ``, `1`},
	"if.job.state":        {`"queue":"q","name":"j4"`, `"pending"`, `"none"`},

	"then.put.key":          {`"text":"x"`, `"a"`, `"c"`},
	"then.put.key_base64":   {`"text":"x"`, `"YQ=="`, `"Yw=="`},
	"then.put.text":         {`"key":"a"`, `"x"`, `"y"`},
	"then.put.value":        {`"key":"a"`, `"x"`, `"y"`},
	"then.put.value_base64": {`"key":"a"`, `"Mg=="`, `"Mw=="`},
	"then.put.lease":        {`"key":"b/1","text":"x"`, ``, `"$LEASE"`},
	"then.put.ttl":          {`"key":"b/1","text":"x"`, ``, `"5h"`},
	"then.put.keep_ttl":     {`"key":"b/1","text":"x"`, ``, `true`},
	"then.put.prev":         {`"key":"b/1","text":"x"`, ``, `true`},

	"then.increment.key":        {`"add":1`, `"a"`, `"c"`},
	"then.increment.key_base64": {`"add":1`, `"YQ=="`, `"Yw=="`},
	"then.increment.add":        {`"key":"b"`, `1`, `2`},
	"then.increment.min":        {`"key":"b","add":1`, ``, `5`},
	"then.increment.max":        {`"key":"b","add":1`, ``, `0`},
	"then.increment.ttl":        {`"key":"b","add":1`, ``, `"5h"`},
	"then.increment.ensure_ttl": {`"key":"b","add":1`, ``, `"5h"`},

	"then.get.key":        {``, `"a"`, `"c"`},
	"then.get.key_base64": {``, `"YQ=="`, `"Yw=="`},

	"then.delete.key":        {``, `"a"`, `"c"`},
	"then.delete.key_base64": {``, `"YQ=="`, `"Yw=="`},
	"then.delete.prefix":     {`"end":"d"`, ``, `"a"`},
	"then.delete.start":      {`"end":"d"`, ``, `"b"`},
	"then.delete.end":        {``, `"d"`, `"b"`},
	"then.delete.all":        {``, `false,"key":"a"`, `true`},
	"then.delete.prev":       {`"key":"a"`, ``, `true`},

	"then.range.prefix":     {`"end":"d"`, ``, `"a"`},
	"then.range.start":      {`"end":"d"`, ``, `"b"`},
	"then.range.end":        {``, `"d"`, `"b"`},
	"then.range.limit":      {`"end":"d"`, ``, `1`},
	"then.range.reverse":    {`"end":"d"`, ``, `true`},
	"then.range.keys_only":  {`"end":"d"`, ``, `true`},
	"then.range.count_only": {`"end":"d"`, ``, `true`},

	"then.push.queue":        {`"text":"x"`, `"q"`, `"r"`},
	"then.push.text":         {`"queue":"q"`, `"x"`, `"y"`},
	"then.push.value":        {`"queue":"q"`, `"x"`, `"y"`},
	"then.push.value_base64": {`"queue":"q"`, `"Mg=="`, `"Mw=="`},
	"then.push.priority":     {`"queue":"q","text":"x"`, ``, `3`},
	"then.push.delay":        {`"queue":"q","text":"x"`, ``, `"1h"`},
	"then.push.at":           {`"queue":"q","text":"x"`, ``, `"2035-01-01T00:00:00Z"`},
	"then.push.name":         {`"queue":"q","text":"x"`, ``, `"j4"`},
	"then.push.replace":      {`"queue":"q","text":"x","name":"j4"`, ``, `true`},

	"then.cancel.queue":         {`"name":"j4"`, `"q"`, `"r"`},
	"then.cancel.name":          {`"queue":"q"`, `"j4"`, `"j5"`},
	"then.cancel.running":       {`"queue":"q","name":"j3"`, ``, `true`},
	"then.put_job.queue":        {`"name":"j4","text":"x"`, `"q"`, `"r"`},
	"then.put_job.name":         {`"queue":"q","text":"x"`, `"j4"`, `"j5"`},
	"then.put_job.text":         {`"queue":"q","name":"j4"`, `"x"`, `"y"`},
	"then.put_job.value":        {`"queue":"q","name":"j4"`, `"x"`, `"y"`},
	"then.put_job.value_base64": {`"queue":"q","name":"j4"`, `"Mg=="`, `"Mw=="`},
	"then.put_job.priority":     {`"queue":"q","name":"j4","text":"x"`, ``, `3`},
	"then.put_job.delay":        {`"queue":"q","name":"j4","text":"x"`, ``, `"1h"`},
	"then.put_job.at":           {`"queue":"q","name":"j4","text":"x"`, ``, `"2035-01-01T00:00:00Z"`},
	"then.job_state.queue":      {`"name":"j4"`, `"q"`, `"r"`},
	"then.job_state.name":       {`"queue":"q"`, `"j4"`, `"j3"`},
	"then.ack.queue":            {`"id":"$TAKEN"`, `"q"`, `"r"`},
	"then.ack.id":               {`"queue":"q"`, `"$TAKEN"`, `"1-1"`},
}
