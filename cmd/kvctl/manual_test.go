package main

import (
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/backup"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cluster"
)

// jsonPage is the page of the manual that lists the fields of JSON output.
const jsonPage = "../../docs/reference/json.md"

// jsonAnswer is the JSON output of a command.
type jsonAnswer struct {
	command string
	list    string // name of the field that has a list of answer; empty: the command prints one answer
	answer  any
}

// jsonAnswers are the commands on the page, by heading.
var jsonAnswers = []struct {
	heading string
	all     []jsonAnswer
}{
	{"Keys", []jsonAnswer{
		{"get", "", view.KeyValue{}},
		{"put", "", view.PutAnswer{}},
		{"del", "", view.DeleteAnswer{}},
		{"incr", "", view.IncrementAnswer{}},
		{"range", "", view.Page{}},
		{"ls", "", view.Folder{}},
		{"history", "", view.History{}},
		{"watch", "", view.Event{}},
		{"txn", "", view.TxnResult{}},
		{"txn list", "txns", view.TxnInfo{}},
	}},
	{"Leases, locks and queues", []jsonAnswer{
		{"lease grant", "", view.Lease{}},
		{"lease ttl", "", view.LeaseDetails{}},
		{"lock show", "", view.Lock{}},
		{"lock list", "locks", view.Lock{}},
		{"queue push", "", view.PushAnswer{}},
		{"queue pop", "", view.Message{}},
		{"queue depth", "", view.Depth{}},
		{"queue dead list", "", view.Messages{}},
	}},
	{"Cluster", []jsonAnswer{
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
	{"Users and backups", []jsonAnswer{
		{"whoami", "", view.Login{}},
		{"user list", "users", view.User{}},
		{"role list", "roles", view.Role{}},
		{"token list", "tokens", view.Token{}},
		{"backup list", "", backup.ListJSON{}},
	}},
}

// jsonText returns the generated part of the page, from the first heading on.
func jsonText() string {
	var b strings.Builder
	for _, section := range jsonAnswers {
		b.WriteString("\n## " + section.heading + "\n\n```\n")
		for i, a := range section.all {
			if i > 0 {
				b.WriteByte('\n')
			}
			b.WriteString("kvctl " + a.command + "\n")
			path := ""
			if a.list != "" {
				path = a.list + "[]"
			}
			for _, line := range fieldLines(reflect.TypeOf(a.answer), path) {
				b.WriteString("  " + line + "\n")
			}
		}
		b.WriteString("```\n")
	}
	return b.String()
}

// fieldLines returns the line for an object, followed by those for the objects in it. path leads to the object.
func fieldLines(object reflect.Type, path string) []string {
	prefix := ""
	if path != "" {
		prefix = path + ": "
		path += "."
	}
	if object == reflect.TypeFor[view.KeyValue]() && path != "" {
		return []string{prefix + "as 'kvctl get'"}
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

// TestJSONPage: the manual lists the current fields of commands that exist. MANUAL=write updates it.
func TestJSONPage(t *testing.T) {
	root := program.Root()
	for _, section := range jsonAnswers {
		for _, a := range section.all {
			cmd, rest, err := root.Find(strings.Fields(a.command))
			if err != nil || (len(rest) > 0 && !slices.Contains(cmd.ValidArgs, rest[0])) { // check has its checks as arguments
				t.Errorf("there is no command kvctl %s: %v", a.command, err)
			}
		}
	}
	page, err := os.ReadFile(jsonPage)
	if err != nil {
		t.Fatal(err)
	}
	intro, list, _ := strings.Cut(string(page), "\n## ")
	switch want := jsonText(); {
	case "\n## "+list == want:
	case os.Getenv("MANUAL") == "write":
		if err := os.WriteFile(jsonPage, []byte(strings.TrimRight(intro, "\n")+"\n"+want), 0o600); err != nil {
			t.Fatal(err)
		}
	default:
		t.Error("docs/reference/json.md differs from what kvctl prints: run MANUAL=write go test ./cmd/kvctl -run JSONPage")
	}
}
