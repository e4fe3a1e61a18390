// Command etcd starts a kvd node. It accepts the flags with which etcd's tests start an etcd.
package main

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// These are the offsets of a member's ports from that for etcd's clients. The tests reserve five ports for each member.
const (
	peerPortOffset   = 1
	clientPortOffset = 2 // native API
	httpPortOffset   = 4
)

func main() {
	err := run(os.Args[1:])
	var ended *exec.ExitError
	if errors.As(err, &ended) {
		os.Exit(max(ended.ExitCode(), 1))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "etcd:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	flags := make(map[string]string)
	for _, arg := range args {
		name, value, _ := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		flags[name] = value
	}
	if _, ok := flags["version"]; ok {
		fmt.Println("etcd Version: 3.7.4")
		return nil
	}

	base, err := portOf(flags["listen-client-urls"])
	if err != nil {
		return err
	}
	var initial []string
	for member := range strings.SplitSeq(flags["initial-cluster"], ",") {
		_, peer, _ := strings.Cut(member, "=")
		port, err := portOf(peer)
		if err != nil {
			return err
		}
		initial = append(initial, memberName(port-peerPortOffset)+"="+addr(port))
	}

	self, err := os.Executable()
	if err != nil {
		return err
	}
	kvd := exec.Command(filepath.Join(filepath.Dir(self), "kvd"), "start", "--name", memberName(base),
		"--data-dir", flags["data-dir"], "--initial-cluster", strings.Join(initial, ","), "--shards", "2",
		"--listen-etcd", addr(base), "--advertise-etcd", net.JoinHostPort("localhost", strconv.Itoa(base)),
		"--listen-peer", addr(base+peerPortOffset), "--listen-client", addr(base+clientPortOffset), "--listen-http", addr(base+httpPortOffset))
	kvd.Stdout, kvd.Stderr = os.Stdout, os.Stderr
	kvd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := kvd.Start(); err != nil {
		return err
	}

	go func() {
		for !isReady(addr(base + httpPortOffset)) {
			time.Sleep(20 * time.Millisecond)
		}
		fmt.Println("ready to serve client requests") // the tests wait for this line
	}()

	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGINT)
	go func() {
		for s := range signals {
			_ = kvd.Process.Signal(s) // the process may have ended
		}
	}()
	return kvd.Wait()
}

// isReady reports whether a node serves.
func isReady(addr string) bool {
	resp, err := http.Get("http://" + addr + "/readyz")
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

func portOf(address string) (int, error) {
	u, err := url.Parse(address)
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(u.Port())
}

func addr(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// memberName returns the name of the member with this port for etcd's clients.
func memberName(base int) string { return "m" + strconv.Itoa(base) }
