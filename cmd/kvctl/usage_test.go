package main

import (
	"bytes"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// wrongUsage has calls of kvctl with wrong arguments, one on each line. Two quotes are an empty argument.
const wrongUsage = `
frobnicate
help frobnicate
help lease frobnicate
status x
version x
completion csh

put
put k
put k -5
put k v --from-file f
put k v --if-revision -1
put k v --create-only --if-revision 5
put k v --ttl 10ms
put k v --ttl soon
put k v --ttl 5s --lease a1
put k v --lease x
put k v --fence x
put k v --fence x=
put k v --fence =5

get
get a b
get a --frobnicate
get a -o xml
get a --timeout -1s
get a --timeout soon
get a --endpoints http://127.0.0.1:7400
get a --endpoints [::1
get a --as-of -1s
get a --as-of x
get a --as-of 1s --revision 5

del
del a b
del k --all
del k --prefix p
del --prefix ''
del --prefix p --start s
del --prefix p --prev
del --prefix p --if-revision 1
del --prefix p --fence lock=5
del --start ''
del --start b --end a
rm -r
rm -r ''
rm -r a --prev
rm -r a --all

range a b c
range b a
range a --start b
range --limit -1
range --revision 0
range --token nonsense
range --count-only --limit 1
range --count-only --keys-only
range --stale --revision 5

incr
incr -5
incr a many
incr a 1.5
incr a 99999999999999999999
incr a 1 -1
incr a b c

txn x
txn list x

watch a b
watch a --
watch a --prefix a
watch a --initial --from-revision 5
watch a --since 5
watch a --since 2100-01-01
watch a --since 1m --until 2m
watch a --until 1m
watch a --until now
watch a --puts-only --deletes-only
watch a --prev
watch a --limit -1
watch a --progress -1s -o json
watch a -o table
watch --start b --end a
watch --prefix a --start b

compact 0
compact x
compact 300
compact 2100-01-01
get a --as-of 2100-01-01
backup restore dir --as-of 20261219
compact 1 2
compact --keep -1s
compact --keep 1s 5

lease borrow
lease grant
lease grant soon
lease grant 10ms
lease ttl
lease ttl x
lease ttl 0
lease list x
lease keep-alive a1 -o table

lock
lock a b
lock a --
lock a --name b
lock a --try --wait 1s
lock a --wait 0s
lock a --ttl 1ms
lock a ls --color
lock list -- echo held
lock show
lock release a
lock release a --token x
lock release --force

elect
elect a
elect a b c
elect a b --ttl 0s
elect a --observe -o table

queue peek
queue push
queue push q
queue push q -5
queue push q v --priority 10
queue pop
queue pop q cat
queue pop q --
queue pop -- cat
queue pop q --visibility 1ms
queue pop q --wait -1s
queue work q
queue work q cat
queue work -- cat
queue work q --concurrency 0 -- cat
queue work q --prefix p -- cat
queue work --prefix= -- cat
queue work q --max-in-flight 0 -- cat
queue work --prefix p --max-in-flight 1001 -- cat
queue work q --time-limit -1s -- cat
queue work q --backoff 2s --max-backoff 1s -- cat
queue put q v
queue show q
queue pause
queue cancel q
queue cancel q a -
queue list q --prefix q
queue ack q
queue renew q
queue renew q a-b --visibility 0s
queue list q --limit 0
queue depth
queue dead list
queue dead retry q
queue dead drop q a-b --all

check weather

bench
bench sing
bench put --clients 0
bench put --total -1
bench put --rate -1
bench put --mode fast
bench put --distribution normal
bench put --key-size 5000
bench put --keys 1000000 --key-size 7
bench put --value-size 2000000

import nosuch.csv
import testdata
export keys
`

// TestWrongUsage: kvctl reports wrong arguments before it needs a node, in one line that names the help.
func TestWrongUsage(t *testing.T) {
	env := []string{"KVCTL_ENDPOINTS=" + loopback.Free(t, 1)[0]}
	for line := range strings.Lines(wrongUsage) {
		args := strings.Fields(line)
		if len(args) == 0 {
			continue
		}
		for i, arg := range args {
			if arg == "''" {
				args[i] = ""
			}
		}
		var stdout, stderr bytes.Buffer
		status := program.Run(t.Context(), args, nil, &stdout, &stderr, env)
		if status != cli.ExitUsage || stdout.Len() > 0 || strings.Count(stderr.String(), "\n") != 1 || !strings.Contains(stderr.String(), " --help'") {
			t.Errorf("kvctl %s: status %d, stdout %q, stderr %q", strings.TrimSpace(line), status, &stdout, &stderr)
		}
	}
}

// TestWrongTransaction: an error in a transaction names the operation or the line that is wrong.
func TestWrongTransaction(t *testing.T) {
	const valid = `{"then":[{"get":{"key":"a"}}]}`
	env := []string{"KVCTL_ENDPOINTS=" + loopback.Free(t, 1)[0]}
	for want, txn := range map[string]struct{ yaml, lines string }{
		"unknown field":                      {yaml: `{"then":[{"put":{"key":"a","vale":"1"}}]}`},
		"after the first object":             {yaml: valid + valid},
		"operation 1 of then":                {yaml: `then: [{put: {key: a}}]`},
		"operation 2 of else":                {yaml: `else: [{get: {key: a}}, {delete: {}}]`},
		"compare 1":                          {yaml: `if: [{key: a}]`},
		`op "=="`:                            {yaml: `if: [{key: a, op: "==", version: 1}]`},
		"fence 1":                            {yaml: `fences: [{lock: x}]`},
		"exactly one of put":                 {yaml: `then: [{}]`},
		"value_base64":                       {yaml: `then: [{put: {key: a, value_base64: "?"}}]`},
		"mutually exclusive":                 {yaml: `then: [{get: {key: a, key_base64: YQ==}}]`},
		"combined with prefix":               {yaml: `if: [{prefix: a, none_newer: 1, version: 3}]`},
		"combined with limit":                {yaml: `then: [{range: {prefix: a, count_only: true, limit: 3}}]`},
		"the transaction is empty":           {yaml: "\n"},
		"cannot parse the transaction":       {yaml: `- 5`},
		"line 1: invalid comparison":         {lines: "mod(\"a\" > 7\n"},
		"byte by byte":                       {lines: "value(a) > 10\n"},
		"not a number":                       {lines: "mod(a) > x\n"},
		"line 3: invalid operation":          {lines: "\n\nput a\n"},
		"missing closing quote":              {lines: "\nput \"a 1\n"},
		"end of input after the comparisons": {lines: "mod(a) > 0\n"},
	} {
		args := []string{"txn"}
		if txn.yaml != "" {
			args = append(args, "-f", "-")
		}

		var stdout, stderr bytes.Buffer
		status := program.Run(t.Context(), args, strings.NewReader(txn.yaml+txn.lines), &stdout, &stderr, env)
		if status != cli.ExitUsage || stdout.Len() > 0 || !strings.Contains(stderr.String(), want) {
			t.Errorf("%s%s: status %d, stdout %q, stderr %q, want %q", txn.yaml, txn.lines, status, &stdout, &stderr, want)
		}
	}
}

// TestHelp: all three ways to request help print it.
func TestHelp(t *testing.T) {
	for _, args := range []string{"--help", "put --help", "help put"} {
		if status, stdout, stderr := kvctl(t, strings.Fields(args)...); status != cli.ExitOK || stderr != "" || !strings.Contains(stdout, "Usage:") {
			t.Errorf("kvctl %s: status %d, stdout %q, stderr %q", args, status, stdout, stderr)
		}
	}
}
