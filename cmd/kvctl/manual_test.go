package main

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/backup"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cluster"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/coordination"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keys"
	"github.com/kvd-io/kvd/internal/jsonapi"
	"github.com/kvd-io/kvd/test/harness/refpage"
)

// jsonResponse is the JSON output of a command.
type jsonResponse struct {
	command  string
	list     string // field that holds a list of responses; empty if the command prints a single one
	response any
}

// jsonResponses are the commands on the page, by heading.
var jsonResponses = []struct {
	heading  string
	commands []jsonResponse
}{
	{"Keys", []jsonResponse{
		{"get", "", jsonapi.KeyValue{}},
		{"put", "", jsonapi.PutResponse{}},
		{"del", "", keys.DeletedJSON{}},
		{"incr", "", jsonapi.IncrementResponse{}},
		{"ttl", "", jsonapi.KeyValue{}},
		{"ttl", "KEY DURATION", jsonapi.PutResponse{}},
		{"range", "", jsonapi.Page{}},
		{"ls", "", jsonapi.Folder{}},
		{"history", "", jsonapi.History{}},
		{"watch", "", jsonapi.Event{}},
		{"txn", "", jsonapi.TxnResult{}},
		{"txn list", "txns", jsonapi.TxnInfo{}},
	}},
	{"Leases, locks and queues", []jsonResponse{
		{"lease grant", "", jsonapi.Lease{}},
		{"lease ttl", "", jsonapi.LeaseDetails{}},
		{"lock show", "", jsonapi.Lock{}},
		{"lock list", "locks", jsonapi.Lock{}},
		{"queue push", "", jsonapi.PushResponse{}},
		{"queue put", "", jsonapi.PutJobResponse{}},
		{"queue pop", "", jsonapi.Message{}},
		{"queue list", "", jsonapi.Queues{}},
		{"queue depth", "", jsonapi.Depth{}},
		{"queue show", "", jsonapi.Job{}},
		{"queue pause", "", jsonapi.Paused{}},
		{"queue cancel", "", coordination.CanceledJSON{}},
		{"queue purge", "", jsonapi.Purged{}},
		{"queue dead list", "", jsonapi.Messages{}},
		{"queue dead retry", "", jsonapi.EndedDeadLetters{}},
	}},
	{"Cluster", []jsonResponse{
		{"check health", "", cluster.HealthJSON{}},
		{"check ready", "", cluster.ReadyJSON{}},
		{"check disk", "", cluster.DiskJSON{}},
		{"check consistency", "", cluster.ConsistencyJSON{}},
		{"status", "", jsonapi.Status{}},
		{"top", "", jsonapi.Top{}},
		{"plan", "", jsonapi.Plan{}},
		{"node list", "nodes", jsonapi.Member{}},
		{"shard list", "shards", jsonapi.MemberShard{}},
		{"policy", "", jsonapi.Policy{}},
		{"quota list", "quotas", jsonapi.Quota{}},
		{"upgrade status", "", cluster.UpgradeJSON{}},
	}},
	{"Users and backups", []jsonResponse{
		{"whoami", "", jsonapi.Login{}},
		{"user list", "users", jsonapi.User{}},
		{"role list", "roles", jsonapi.Role{}},
		{"token list", "tokens", jsonapi.Token{}},
		{"backup list", "", backup.ListJSON{}},
	}},
}

// fields returns the command, followed by the fields of its output.
func (a jsonResponse) fields() string {
	path := ""
	if a.list != "" {
		path = a.list + "[]"
	}
	return "kvctl " + a.command + "\n  " + strings.Join(fieldLines(reflect.TypeOf(a.response), path), "\n  ")
}

// fieldLines returns the line for an object, followed by those for the objects in it. path leads to the object.
func fieldLines(object reflect.Type, path string) []string {
	prefix := ""
	if path != "" {
		prefix = path + ": "
		path += "."
	}
	if object == reflect.TypeFor[jsonapi.KeyValue]() && path != "" {
		return []string{prefix + "same as 'kvctl get'"}
	}

	names, inner := fieldNames(object, path)
	const width = 116
	var lines []string
	line := prefix
	for i, name := range names {
		if i < len(names)-1 {
			name += ","
		}
		if len(line)+len(name) > width {
			lines, line = append(lines, strings.TrimRight(line, " ")), "  "
		}
		line += name + " "
	}
	return append(append(lines, strings.TrimRight(line, " ")), inner...)
}

// fieldNames returns the names of an object's fields, and the lines for the objects in them.
func fieldNames(object reflect.Type, path string) (names, inner []string) {
	for f := range object.Fields() {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "-" {
			continue
		}
		if name == "" {
			if f.Anonymous {
				more, below := fieldNames(f.Type, path)
				names, inner = append(names, more...), append(inner, below...)
			}
			continue
		}

		t, suffix := f.Type, ""
		if t.Kind() == reflect.Slice {
			t, suffix = t.Elem(), "[]"
		}
		if t.Kind() == reflect.Pointer {
			t = t.Elem()
		}
		if t.Kind() == reflect.Struct {
			inner = append(inner, fieldLines(t, path+name+suffix)...)
		}

		if strings.HasPrefix(options, "omit") {
			suffix += "?"
		}
		names = append(names, name+suffix)
	}
	return names, inner
}

// TestReferenceJSON: the manual lists the current output fields, and only for commands that exist.
func TestReferenceJSON(t *testing.T) {
	root := program.Root()
	var page refpage.Page
	for _, section := range jsonResponses {
		var outputs []string
		for _, a := range section.commands {
			cmd, rest, err := root.Find(strings.Fields(a.command))
			if err != nil || (len(rest) > 0 && !slices.Contains(cmd.ValidArgs, rest[0])) { // check has its checks as arguments
				t.Errorf("there is no command kvctl %s: %v", a.command, err)
			}
			outputs = append(outputs, a.fields())
		}
		page.Section(section.heading)
		page.Code("", strings.Join(outputs, "\n\n"))
	}
	page.Check(t, "../../docs/reference/json.md")
}

// TestReferenceCommands: the manual has the current help of every command.
func TestReferenceCommands(t *testing.T) {
	var page refpage.Page
	page.Commands(program.Root())
	page.Check(t, "../../docs/reference/commands.md")
}
