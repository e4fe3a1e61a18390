package main

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/backup"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cluster"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/coordination"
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
		{"get", "", view.KeyValue{}},
		{"put", "", view.PutResponse{}},
		{"del", "", view.DeleteResponse{}},
		{"incr", "", view.IncrementResponse{}},
		{"ttl", "", view.KeyValue{}},
		{"ttl", "KEY DURATION", view.PutResponse{}},
		{"range", "", view.Page{}},
		{"ls", "", view.Folder{}},
		{"history", "", view.History{}},
		{"watch", "", view.Event{}},
		{"txn", "", view.TxnResult{}},
		{"txn list", "txns", view.TxnInfo{}},
	}},
	{"Leases, locks and queues", []jsonResponse{
		{"lease grant", "", view.Lease{}},
		{"lease ttl", "", view.LeaseDetails{}},
		{"lock show", "", view.Lock{}},
		{"lock list", "locks", view.Lock{}},
		{"queue push", "", view.PushResponse{}},
		{"queue put", "", view.PutJobResponse{}},
		{"queue pop", "", view.Message{}},
		{"queue list", "", view.Queues{}},
		{"queue depth", "", view.Depth{}},
		{"queue show", "", view.Job{}},
		{"queue pause", "", view.Paused{}},
		{"queue cancel", "", coordination.CanceledJSON{}},
		{"queue purge", "", view.Purged{}},
		{"queue dead list", "", view.Messages{}},
		{"queue dead retry", "", view.EndedDeadLetters{}},
	}},
	{"Cluster", []jsonResponse{
		{"check health", "", cluster.HealthJSON{}},
		{"check ready", "", cluster.ReadyJSON{}},
		{"check disk", "", cluster.DiskJSON{}},
		{"check consistency", "", cluster.ConsistencyJSON{}},
		{"status", "", view.Status{}},
		{"top", "", view.Top{}},
		{"plan", "", view.Plan{}},
		{"node list", "nodes", view.Member{}},
		{"shard list", "shards", view.MemberShard{}},
		{"policy", "", view.Policy{}},
		{"quota list", "quotas", view.Quota{}},
		{"upgrade status", "", cluster.UpgradeJSON{}},
	}},
	{"Users and backups", []jsonResponse{
		{"whoami", "", view.Login{}},
		{"user list", "users", view.User{}},
		{"role list", "roles", view.Role{}},
		{"token list", "tokens", view.Token{}},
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
	if object == reflect.TypeFor[view.KeyValue]() && path != "" {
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
