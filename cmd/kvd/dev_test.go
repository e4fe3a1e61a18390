package main

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/harness/loopback"
)

// TestDevRejectsFlags: an invalid flag is a usage error that names the flag and its valid values.
func TestDevRejectsFlags(t *testing.T) {
	for args, want := range map[string]string{
		// Otherwise, the data would be in the current directory.
		"--data-dir=":                "--data-dir is empty",
		"--ephemeral --data-dir=x":   "omit either it or --data-dir",
		"--port=-1":                  "--port: must be 1 to 65533, or 0 to choose free ports, not -1",
		"--port=65514 --nodes=3":     "--port: must be 1 to 65513",
		"--port=9223372036854775807": "--port: must be 1 to 65533",
		"--port=0 --nodes=2":         "--nodes: must be 1 or 3",
		"--port=0 --etcd-port=65536": "--etcd-port: must be 1 to 65535, or 0 to disable the API",
		"--port=0 --output=yaml":     `--output: "yaml" is not text or json`,
		"--port=0 --shards=-1":       "--shards",
	} {
		logs := newLogWriter(io.Discard)
		defer logs.Close()
		cmd := newDev(logs)
		cmd.SetArgs(strings.Fields(args))
		cmd.SilenceErrors, cmd.SilenceUsage = true, true

		err := cmd.ExecuteContext(t.Context())
		if !errors.As(err, new(*usageError)) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want a usage error with %q", args, err, want)
		}
	}
}

// TestDevShards: a new cluster has several shards, unlike that of "kvd start", and an existing one keeps its own.
func TestDevShards(t *testing.T) {
	logs := newLogWriter(io.Discard)
	defer logs.Close()
	d := &devFlags{dataDir: t.TempDir(), nodes: 1, port: 7400, output: outputText, logLevel: "error", logFormat: logFormatText}
	for _, want := range []int{server.DefaultShards, 0} {
		configs, err := d.newConfigs(logs)
		if err != nil {
			t.Fatal(err)
		}
		if got := configs[0].Shards; got != want {
			t.Errorf("got %d shards, want %d", got, want)
		}
		if err := os.MkdirAll(configs[0].DataDir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
}

// TestDevEphemeral: with --ephemeral, the data is in a temporary directory, which is deleted when the cluster stops.
func TestDevEphemeral(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	t.Setenv("TMPDIR", dir)
	logs := newLogWriter(io.Discard)
	defer logs.Close()
	addrs, stdout := io.Pipe()
	cmd := newDev(logs)
	cmd.SetArgs([]string{"--ephemeral", "--port=0", "--output=json"})
	cmd.SetOut(stdout)

	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error)
	go func() {
		err := cmd.ExecuteContext(ctx)
		stdout.Close()
		done <- err
	}()
	if _, err := bufio.NewReader(addrs).ReadString('\n'); err != nil {
		t.Errorf("got %v, want the addresses", err)
	}
	if data, err := filepath.Glob("kvd-*/dev-1/n1"); err != nil || len(data) != 1 {
		t.Errorf("got the data directories %q (%v), want one", data, err)
	}

	stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("got the files %v (%v), want none left", left, err)
	}
}

// TestStartOnDataOfDev: if a node is given the parent directory of its data, the error names the right one.
func TestStartOnDataOfDev(t *testing.T) {
	t.Setenv("GOMAXPROCS", "1") // serve would change the number for the tests after this one
	logs := newLogWriter(io.Discard)
	defer logs.Close()
	dir := t.TempDir()
	inside := filepath.Join(dir, "n1")
	if err := os.Mkdir(inside, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(inside, "node.json"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := newStart(logs)
	free := loopback.Free(t, 3)
	cmd.SetArgs([]string{"--data-dir", dir, "--listen-client", free[0], "--listen-peer", free[1], "--listen-http", free[2]})
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	if err := cmd.ExecuteContext(t.Context()); err == nil || !strings.Contains(err.Error(), "the data is in "+inside) {
		t.Errorf("it ends with %v", err)
	}
}

// TestDevServesOthers: kvd dev serves etcd, Consul and ZooKeeper clients if the default ports are free. A port given
// by the user must be free.
func TestDevServesOthers(t *testing.T) {
	logs := newLogWriter(io.Discard)
	defer logs.Close()

	for _, api := range []string{"etcd", "Consul", "ZooKeeper"} {
		taken, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer taken.Close()
		addr, port := taken.Addr().String(), taken.Addr().(*net.TCPAddr).Port
		d := devFlags{
			dataDir:   t.TempDir(),
			nodes:     1,
			port:      1,
			output:    outputText,
			etcd:      gatewayPort{api: "etcd"},
			consul:    gatewayPort{api: "consul"},
			zookeeper: gatewayPort{api: "zookeeper"},
			logFormat: logFormatText, logLevel: "error",
		}

		gateway, listenAddr := &d.etcd, func(c server.Config) string { return c.ListenEtcd }
		switch api {
		case "Consul":
			gateway, listenAddr = &d.consul, func(c server.Config) string { return c.ListenConsul }
		case "ZooKeeper":
			gateway, listenAddr = &d.zookeeper, func(c server.Config) string { return c.ListenZooKeeper }
		}
		gateway.port = port

		for _, c := range []struct {
			free, explicit bool
			want, says     string
		}{
			{false, false, "", "the " + api + " API is disabled because port " + strconv.Itoa(port) + " is in use"},
			{false, true, addr, "  " + api + " " + addr},
			{true, false, addr, "  " + api + " " + addr},
		} {
			if c.free {
				taken.Close()
			}
			gateway.setByUser = c.explicit
			configs, err := d.newConfigs(logs)
			if err != nil {
				t.Fatal(err)
			}

			var greeting strings.Builder
			d.printGreeting(&greeting, configs)
			if listenAddr(configs[0]) != c.want || !strings.Contains(greeting.String(), c.says) {
				t.Errorf("%s, free: %t, requested: %t: it serves %q and says\n%s", api, c.free, c.explicit, listenAddr(configs[0]), &greeting)
			}
		}
	}
}
