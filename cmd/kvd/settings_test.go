package main

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
)

// resolveOptions resolves the options like kvd start.
func resolveOptions(t *testing.T, args, env []string, file string) (options, error) {
	t.Helper()
	flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
	addSettings(flags)
	if file != "" {
		name := filepath.Join(t.TempDir(), "kvd.yaml")
		if err := os.WriteFile(name, []byte(file), 0o600); err != nil {
			t.Fatal(err)
		}
		args = append(args, "--config", name)
	}
	if err := flags.Parse(args); err != nil {
		return options{}, err
	}
	return resolveSettings(flags, env)
}

// settingSamples has two values for each setting that are valid with the defaults of the others, and how to read the
// setting back.
var settingSamples = map[string]struct {
	a, b string
	get  func(options) any
	want [2]any
}{
	"name":                 {"n1", "n7", func(o options) any { return o.Name }, [2]any{"n1", "n7"}},
	"data-dir":             {"/a", "/b", func(o options) any { return o.DataDir }, [2]any{"/a", "/b"}},
	"listen-client":        {"127.0.0.1:1", "127.0.0.1:2", func(o options) any { return o.ListenClient }, [2]any{"127.0.0.1:1", "127.0.0.1:2"}},
	"listen-peer":          {"127.0.0.1:1", "127.0.0.1:2", func(o options) any { return o.ListenPeer }, [2]any{"127.0.0.1:1", "127.0.0.1:2"}},
	"listen-http":          {"127.0.0.1:1", "127.0.0.1:2", func(o options) any { return o.ListenHTTP }, [2]any{"127.0.0.1:1", "127.0.0.1:2"}},
	"listen-etcd":          {"127.0.0.1:1", "127.0.0.1:2", func(o options) any { return o.ListenEtcd }, [2]any{"127.0.0.1:1", "127.0.0.1:2"}},
	"listen-consul":        {"127.0.0.1:1", ":2=dc2", func(o options) any { return o.ListenConsul }, [2]any{"127.0.0.1:1", ":2=dc2"}},
	"listen-consul-dns":    {"127.0.0.1:1", ":2", func(o options) any { return o.ListenConsulDNS }, [2]any{"127.0.0.1:1", ":2"}},
	"consul-checks":        {"10.0.0.0/8", "off", func(o options) any { return o.ConsulChecks }, [2]any{"10.0.0.0/8", "off"}},
	"listen-zookeeper":     {"127.0.0.1:1", ":2=b", func(o options) any { return o.ListenZooKeeper }, [2]any{"127.0.0.1:1", ":2=b"}},
	"max-memory":           {"1Gi", "512 MiB", func(o options) any { return o.MaxMemory }, [2]any{int64(1 << 30), int64(512 << 20)}},
	"zookeeper-memory":     {"1Gi", "512 MiB", func(o options) any { return o.ZooKeeperMemory }, [2]any{int64(1 << 30), int64(512 << 20)}},
	"advertise-etcd":       {"a:1", "b:1=events", func(o options) any { return o.AdvertiseEtcd }, [2]any{"a:1", "b:1=events"}},
	"advertise-client":     {"a:1", "b:1", func(o options) any { return o.AdvertiseClient }, [2]any{"a:1", "b:1"}},
	"advertise-peer":       {"a:1", "b:1", func(o options) any { return o.AdvertisePeer }, [2]any{"a:1", "b:1"}},
	"advertise-http":       {"a:1", "b:1", func(o options) any { return o.AdvertiseHTTP }, [2]any{"a:1", "b:1"}},
	"zone":                 {"rack-1", "b", func(o options) any { return o.Zone }, [2]any{"rack-1", "b"}},
	"tls-dir":              {"/a", "/b", func(o options) any { return o.TLSDir }, [2]any{"/a", "/b"}},
	"cluster-key-file":     {"/a", "/b", func(o options) any { return o.ClusterKeyFile }, [2]any{"/a", "/b"}},
	"certificate-hosts":    {"db1", "db1, 10.0.0.1", func(o options) any { return len(o.CertificateHosts) }, [2]any{1, 2}},
	"allowed-hosts":        {"db1", "db1, kvd.example.com", func(o options) any { return len(o.AllowedHosts) }, [2]any{1, 2}},
	"insecure":             {"true", "false", func(o options) any { return o.Insecure }, [2]any{true, false}},
	"initial-users":        {"a", "b", func(o options) any { return o.InitialUsers }, [2]any{"a", "b"}},
	"await-restore":        {"true", "false", func(o options) any { return o.AwaitRestore }, [2]any{true, false}},
	"no-relay":             {"true", "false", func(o options) any { return o.NoRelay }, [2]any{true, false}},
	"http-keys":            {"true", "false", func(o options) any { return o.HTTPKeys }, [2]any{true, false}},
	"admin-socket":         {"/a", "/b", func(o options) any { return o.AdminSocket }, [2]any{"/a", "/b"}},
	"audit-log":            {"/a", "/b", func(o options) any { return o.AuditLog }, [2]any{"/a", "/b"}},
	"audit-level":          {"write", "all", func(o options) any { return o.AuditLevel }, [2]any{"write", "all"}},
	"initial-cluster":      {"n1=a:7401", "n1=a:7401,n2=b:7401", func(o options) any { return len(o.InitialCluster) }, [2]any{1, 2}},
	"shards":               {"3", "5", func(o options) any { return o.Shards }, [2]any{3, 5}},
	"replicas":             {"1", "01", func(o options) any { return o.Replicas }, [2]any{1, 1}},
	"log-store":            {"node", "boltdb", func(o options) any { return string(o.LogStore) }, [2]any{"node", "boltdb"}},
	"election-timeout":     {"1s", "2s", func(o options) any { return o.Timing.Silence.String() }, [2]any{"1s", "2s"}},
	"history":              {"1d12h", "30s", func(o options) any { return o.Retention.History.String() }, [2]any{"36h0m0s", "30s"}},
	"history-limit":        {"2Gi", "1024", func(o options) any { return o.Retention.HistoryBytes }, [2]any{int64(2 << 30), int64(1024)}},
	"memtable-bytes":       {"1024", "1Mi", func(o options) any { return o.MemtableBytes }, [2]any{int64(1024), int64(1 << 20)}},
	"uncheckpointed-bytes": {"2 KiB", "1G", func(o options) any { return o.UncheckpointedBytes }, [2]any{int64(2048), int64(1 << 30)}},
	"drain-timeout":        {"1s", "2s", func(o options) any { return o.DrainTimeout.String() }, [2]any{"1s", "2s"}},
	"slow-call":            {"1s", "100ms", func(o options) any { return o.SlowCall.String() }, [2]any{"1s", "100ms"}},
	"scrub-interval":       {"1d", "10m", func(o options) any { return o.ScrubInterval }, [2]any{24 * time.Hour, 10 * time.Minute}},
	"log-level":            {"warn", "debug", func(o options) any { return o.LogLevel }, [2]any{slog.LevelWarn, slog.LevelDebug}},
	"log-format":           {"json", "text", func(o options) any { return o.LogFormat }, [2]any{"json", "text"}},

	"zookeeper-min-session-timeout": {"2s", "10s", func(o options) any { return o.ZooKeeperMinSessionTimeout }, [2]any{2 * time.Second, 10 * time.Second}},
	"zookeeper-max-session-timeout": {"1m", "1h", func(o options) any { return o.ZooKeeperMaxSessionTimeout }, [2]any{time.Minute, time.Hour}},
}

// TestPrecedence sets each setting by flag, environment and file, alone and in pairs with different values.
func TestPrecedence(t *testing.T) {
	for _, s := range settings {
		sample, ok := settingSamples[s.name]
		if !ok {
			t.Errorf("setting %s has no sample here", s.name)
			continue
		}

		flag := func(v string) []string { return []string{"--" + s.name + "=" + v} }
		env := func(v string) []string { return []string{envName(s.name) + "=" + v} }
		file := func(v string) string { return s.name + ": '" + v + "'\n" }
		for _, c := range []struct {
			name      string
			args, env []string
			file      string
			want      any
		}{
			{"flag", flag(sample.a), nil, "", sample.want[0]},
			{"environment", nil, env(sample.a), "", sample.want[0]},
			{"file", nil, nil, file(sample.a), sample.want[0]},
			{"flag over environment", flag(sample.a), env(sample.b), "", sample.want[0]},
			{"flag over file", flag(sample.b), nil, file(sample.a), sample.want[1]},
			{"environment over file", nil, env(sample.b), file(sample.a), sample.want[1]},
			{"flag over both", flag(sample.a), env(sample.b), file(sample.b), sample.want[0]},
			{"empty variable", nil, env(""), file(sample.a), sample.want[0]},
		} {
			if c.name == "empty variable" && !slices.Contains(optionalVariables, s.name) {
				if _, err := resolveOptions(t, c.args, c.env, c.file); !errors.Is(err, errEmpty) {
					t.Errorf("%s, %s: got %v, want it rejected", s.name, c.name, err)
				}
				continue
			}
			switch s.name {
			case "audit-level":
				c.args = append(c.args, "--audit-log=/a")
			case "advertise-etcd":
				c.args = append(c.args, "--listen-etcd=127.0.0.1:1,127.0.0.1:2=events")
			}
			o, err := resolveOptions(t, c.args, c.env, c.file)
			if err != nil {
				t.Errorf("%s, %s: %v", s.name, c.name, err)
				continue
			}
			if got := sample.get(o); got != c.want {
				t.Errorf("%s, %s: got %v, want %v", s.name, c.name, got, c.want)
			}
		}
	}
}

func TestConfigFromEnvironment(t *testing.T) {
	name := filepath.Join(t.TempDir(), "kvd.yaml")
	content := "# a comment\nname: n2\nshards: 8\ninitial-cluster:\n  n1: a:7401\n  n2: b:7401\n"
	if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	o, err := resolveOptions(t, nil, []string{"KVD_CONFIG=" + name, "HOME=/"}, "")
	if err != nil {
		t.Fatal(err)
	}
	if o.Name != "n2" || o.Shards != 8 || o.InitialCluster["n1"] != "a:7401" || o.InitialCluster["n2"] != "b:7401" {
		t.Errorf("got %+v", o)
	}
}

// TestOnlyComments: a file in which all settings are commented out selects the defaults, but an empty file is an error.
func TestOnlyComments(t *testing.T) {
	if _, err := resolveOptions(t, nil, nil, "# shards: 4\n"); err != nil {
		t.Error(err)
	}
}

// TestEmptyDocuments: empty YAML documents, which tools leave when they join files, are ignored.
func TestEmptyDocuments(t *testing.T) {
	for _, file := range []string{"shards: 8\n---\n", "---\nshards: 8\n...\n", "# site\n---\n---\nshards: 8\n---\n# end\n"} {
		if o, err := resolveOptions(t, nil, nil, file); err != nil || o.Shards != 8 {
			t.Errorf("%q: %d shards, %v", file, o.Shards, err)
		}
	}
}

// TestSettingErrors checks that each mistake is rejected, and named in the error.
func TestSettingErrors(t *testing.T) {
	three := "n1=a:7401,n2=b:7401,n3=c:7401"
	for _, c := range []struct {
		name string
		args []string
		env  []string
		file string
		want []string // parts of the message
	}{
		{"unknown variable", nil, []string{"KVD_SHARD=4"}, "", []string{"KVD_SHARD:", "unknown setting", "did you mean 'KVD_SHARDS'?"}},
		{"variable for TLS", nil, []string{"KVD_TLS_CERT=/a"}, "", []string{"KVD_TLS_CERT:", "unknown setting"}},
		{"unknown key", nil, nil, "shards: 4\nshard: 4\n", []string{"kvd.yaml:2: shard:", "unknown setting"}},
		{"unknown key and variable value", nil, nil, "colour: red\n", []string{"colour"}},
		{"config in the file", nil, nil, "config: x\n", []string{"config: unknown setting"}},
		{"key twice", nil, nil, "name: a\nname: b\n", []string{"name"}},
		{"no value", nil, nil, "name:\n", []string{"name: missing value"}},
		{"list", nil, nil, "name: [a]\n", []string{"scalar"}},
		{"nothing", nil, nil, "\n \n", []string{"kvd.yaml", "empty"}},
		{"not a mapping", nil, nil, "- a\n", []string{"kvd.yaml:1"}},
		{"not YAML", nil, nil, "a: b: c\n", []string{"kvd.yaml"}},
		{"no file", []string{"--config", "/does/not/exist"}, nil, "", []string{"/does/not/exist"}},
		{"bad number", nil, []string{"KVD_SHARDS=four"}, "", []string{"KVD_SHARDS", "four"}},
		{"bad log format", []string{"--log-format", "xml"}, nil, "", []string{"--log-format", "text or json"}},
		{"zero shards", []string{"--shards", "0"}, nil, "", []string{"--shards", "positive integer"}},
		{"too many shards", []string{"--shards", "100000"}, nil, "", []string{"--shards", "out of range"}},
		{"bad duration", []string{"--drain-timeout", "5"}, nil, "", []string{"--drain-timeout", "duration"}},
		{"election timeout too short", nil, nil, "election-timeout: 10ms\n", []string{"kvd.yaml:1: election-timeout:", "minimum of 17ms"}},
		{"duration in milliseconds, as in etcd", nil, nil, "election-timeout: 1000\n", []string{"kvd.yaml:1: election-timeout:", "500ms"}},
		{"bad size", []string{"--memtable-bytes", "5 pages"}, nil, "", []string{"--memtable-bytes", "64MiB"}},
		{"huge size", []string{"--memtable-bytes", "99999999999Gi"}, nil, "", []string{"--memtable-bytes"}},
		{"bad level", []string{"--log-level", "loud"}, nil, "", []string{"--log-level", "loud"}},
		{"bad name", []string{"--name", "a/b"}, nil, "", []string{"--name", "a/b"}},
		{"zone with a space", []string{"--zone", "rack 1"}, nil, "", []string{"--zone", "rack 1", "without spaces"}},
		{"variable that is not set", []string{"--cluster-key-file", ""}, nil, "", []string{"--cluster-key-file", "empty"}},
		{"long zone", []string{"--zone", strings.Repeat("z", 64)}, nil, "", []string{"--zone", "up to 63"}},
		{"quoted variable", nil, []string{`KVD_DATA_DIR="/var/lib/kvd"`}, "", []string{"KVD_DATA_DIR:", "quote"}},
		{"quoted flag", []string{`--data-dir="/var/lib/kvd"`}, nil, "", []string{"--data-dir", "quote"}},
		{"quotes around nothing", nil, []string{"KVD_ZONE=''"}, "", []string{"KVD_ZONE:", "quote"}},
		{"variable that was cut within its quotes", nil, []string{`KVD_INITIAL_CLUSTER="n1=a:7401,`}, "", []string{"KVD_INITIAL_CLUSTER:", "quote"}},
		{"quoted file of settings", nil, []string{`KVD_CONFIG="kvd.yaml"`}, "", []string{"KVD_CONFIG:", "quote"}},
		{"line ending of Windows", nil, []string{"KVD_DATA_DIR=/var/lib/kvd\r"}, "", []string{"KVD_DATA_DIR:", "trailing whitespace"}},
		{"two documents", nil, nil, "shards: 4\n---\n# TLS\ncluster-key-file: /a\n", []string{"kvd.yaml:4:", "second document"}},
		{"corrupt second document", nil, nil, "shards: 4\n---\n{", []string{"kvd.yaml"}},
		{"two mistakes", []string{"--shards", "x", "--log-level", "y"}, nil, "", []string{"--shards", "--log-level"}},
		{"name not in cluster", []string{"--name", "n4", "--listen-peer", "b:7401", "--initial-cluster", three},
			nil, "", []string{"--initial-cluster", "n4", "the name n2"}},
		{"replicas over nodes", []string{"--replicas", "4", "--initial-cluster", three}, nil, "", []string{"--replicas", "3 nodes"}},
		{"replicas alone", []string{"--replicas", "3"}, nil, "", []string{"--replicas", "--initial-cluster"}},
		{"cluster without address", []string{"--initial-cluster", "n1"}, nil, "", []string{"--initial-cluster", "NAME=HOST:PORT"}},
		{"cluster names twice", []string{"--initial-cluster", "n1=a:1,n1=b:1"}, nil, "", []string{"twice"}},
		{"cluster shares address", []string{"--initial-cluster", "n1=a:7401,n2=a:7401"}, nil, "", []string{"same address"}},
		{"cluster without port", []string{"--initial-cluster", "n1=a"}, nil, "", []string{"HOST:PORT"}},
		{"peer port differs", []string{"--listen-peer", "127.0.0.1:9", "--initial-cluster", three}, nil, "", []string{"--listen-peer", "--advertise-peer"}},
		{"advertise differs", []string{"--advertise-peer", "x:7401", "--initial-cluster", three}, nil, "", []string{"--advertise-peer", "conflicts with"}},
		{"same port twice", []string{"--listen-http", "127.0.0.1:7400"}, nil, "", []string{"--listen-http", "--listen-client"}},
		{"every interface", []string{"--listen-client", ":7400"}, nil, "", []string{"--advertise-client"}},
		{"advertise nothing", []string{"--advertise-client", "0.0.0.0:7400"}, nil, "", []string{"--advertise-client"}},
		{"etcd on every interface", []string{"--listen-etcd", ":2379"}, nil, "", []string{"--listen-etcd", "--advertise-etcd"}},
		{"etcd advertises another keyspace", []string{"--listen-etcd", "127.0.0.1:1", "--advertise-etcd", "a:1=x"},
			nil, "", []string{"--advertise-etcd", "keyspace x"}},
		{"etcd advertised without a port", []string{"--advertise-etcd", "a:1"}, nil, "", []string{"--advertise-etcd", "--listen-etcd has no port"}},
		{"two ports for a keyspace", []string{"--listen-etcd", "127.0.0.1:1,127.0.0.1:2"}, nil, "", []string{"--listen-etcd", "default is listed twice"}},
		{"etcd on the client port", []string{"--listen-etcd", "127.0.0.1:7400"}, nil, "", []string{"--listen-etcd", "--listen-client"}},
		{"DNS without a port", []string{"--listen-consul-dns", "127.0.0.1"}, nil, "", []string{"--listen-consul-dns", "HOST:PORT"}},
		{"checks of no network", []string{"--consul-checks", "10.0.0.1/8,here"}, nil, "", []string{"--consul-checks", "here", "10.0.0.0/8"}},
		{"two datacenters", []string{"--listen-consul", "127.0.0.1:1,127.0.0.1:2=b"}, nil, "", []string{"--listen-consul", "one datacenter"}},
		{"two trees", []string{"--listen-zookeeper", "127.0.0.1:1,127.0.0.1:2=b"}, nil, "", []string{"--listen-zookeeper", "one tree"}},
		{"empty range of session timeouts", []string{"--zookeeper-min-session-timeout", "1m"}, nil, "", []string{"--zookeeper-max-session-timeout", "maximum 40s"}},
		{"long session timeout", []string{"--zookeeper-max-session-timeout", "2d"}, nil, "", []string{"--zookeeper-max-session-timeout", "to 24h"}},
		{"short session timeout", []string{"--zookeeper-min-session-timeout", "1ms"}, nil, "", []string{"--zookeeper-min-session-timeout", "out of range"}},
		{"name of a tree", []string{"--listen-zookeeper", "127.0.0.1:1=a b"}, nil, "", []string{"--listen-zookeeper", "a b", "letters"}},
		{"name of a datacenter", []string{"--listen-consul", "127.0.0.1:1=a b"}, nil, "", []string{"--listen-consul", "a b", "letters"}},
		{"not an address", []string{"--listen-peer", "7401"}, nil, "", []string{"--listen-peer", "HOST:PORT"}},
	} {
		_, err := resolveOptions(t, c.args, c.env, c.file)
		if err == nil {
			t.Errorf("%s: accepted", c.name)
			continue
		}
		for _, part := range c.want {
			if !strings.Contains(err.Error(), part) {
				t.Errorf("%s: %q does not say %q", c.name, err, part)
			}
		}
	}
}

// TestEmptyMeansDefault: for the basic settings, an empty value means the default.
func TestEmptyMeansDefault(t *testing.T) {
	var args []string
	for _, name := range []string{
		"name", "data-dir", "listen-client", "listen-peer", "listen-http", "advertise-client", "advertise-peer", "advertise-http", "log-store",
	} {
		args = append(args, "--"+name+"=")
	}
	if _, err := resolveOptions(t, args, nil, ""); err != nil {
		t.Error(err)
	}
}

// TestOtherVariables: variables of Kubernetes, kvctl and others are accepted, but those that look like misspelled settings
// are not.
func TestOtherVariables(t *testing.T) {
	_, err := resolveOptions(t, nil, []string{
		"KVD_CLUSTER_DIR=x", "KVD_CLUSTER_PORT=1", "KVD_SERVICE_HOST=10.0.0.1", "KVD_SERVICE_PORT_CLIENT=7400",
		"KVD_PORT=tcp://10.0.0.1:7400", "KVD_PORT_7400_TCP=tcp://10.0.0.1:7400", "KVD_PORT_7400_TCP_ADDR=10.0.0.1",
		"KVD_CLIENT_SERVICE_HOST=10.0.0.1", "KVD_CLIENT_SERVICE_PORT_GRPC=7400", "KVD_CLIENT_PORT=tcp://10.0.0.1:7400", "KVD_CLIENT_PORT_7400_TCP_PROTO=tcp",
		"KVD_LOCK_NAME=restart", "KVD_LOCK_TOKEN=7", "KVD_WATCH_KEY=k", "KVD_WATCH_VALUE=v", "KVD_QUEUE_ID=i", "KVD_FENCES=c:7:restart",
	}, "")
	if err != nil {
		t.Error(err)
	}

	if _, err := resolveOptions(t, nil, []string{"KVD_ZONE=", "KVD_HOME="}, ""); err != nil {
		t.Errorf("without values: %v", err)
	}

	for _, name := range []string{"KVD_LISTEN_PORT", "KVD_CLUSTER_SIZE", "KVD_NAMES"} {
		if _, err := resolveOptions(t, nil, []string{name + "=1"}, ""); err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("%s: %v", name, err)
		}
	}

	for _, name := range []string{"KVD_BIN", "KVD_VERSION", "KVD_HOME", "KVD_SERVICE_NAME", "KVD_CLIENT_PORT"} {
		if o, err := resolveOptions(t, nil, []string{name + "=1"}, ""); err != nil || !slices.Equal(o.ignoredEnv, []string{name}) {
			t.Errorf("%s: %v, ignored %q", name, err, o.ignoredEnv)
		}
	}
}
