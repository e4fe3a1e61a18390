package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
)

// process is a program that runs in the background, with its output in a log file.
type process struct {
	cmd  *exec.Cmd
	done chan struct{} // closed when the process has exited
	err  error         // the result of Wait, to be read after done is closed
}

// startProcess starts a program, which is killed when this program exits.
func startProcess(log string, env []string, program string, args ...string) (*process, error) {
	f, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	cmd := exec.Command(program, args...)
	cmd.Env = append(os.Environ(), env...)
	cmd.Stdout, cmd.Stderr = f, f
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start %s: %w", filepath.Base(program), err)
	}
	p := &process{cmd: cmd, done: make(chan struct{})}
	go func() {
		p.err = cmd.Wait()
		close(p.done)
	}()
	return p, nil
}

// kill kills the process with SIGKILL, and waits until it has exited.
func (p *process) kill() {
	if p == nil {
		return
	}
	_ = p.cmd.Process.Kill() // it may have ended
	<-p.done
}

// build builds the programs whose paths are not set in the options.
func build(ctx context.Context, o *options) error {
	if o.kvd == "" {
		o.kvd = filepath.Join(o.dir, "kvd")
		if _, err := commandOutput(ctx, "go", "build", "-C", "../../..", "-trimpath", "-o", o.dir, "./cmd/kvd", "./cmd/kvctl"); err != nil {
			return err
		}
	}
	if o.apiserver == "" {
		fmt.Println("building kube-apiserver: the first time takes many minutes")
		// With -n, the go command builds the tool in its build cache and prints the path.
		path, err := commandOutput(ctx, "go", "tool", "-n", "k8s.io/kubernetes/cmd/kube-apiserver")
		if err != nil {
			return err
		}
		o.apiserver = path
	}
	return nil
}

// commandOutput runs a program, and returns its standard output.
func commandOutput(ctx context.Context, program string, args ...string) (string, error) {
	out, err := exec.CommandContext(ctx, program, args...).Output()
	var failed *exec.ExitError
	if errors.As(err, &failed) {
		return "", fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, failed.Stderr)
	}
	return strings.TrimSpace(string(out)), err
}

// freePorts returns n loopback addresses with free ports. The ports are below the ephemeral range, so that an outgoing
// connection cannot take one while its node is down.
func freePorts(ctx context.Context, n int) ([]string, error) {
	const firstPort, portCount = 20_000, 10_000

	var addrs []string
	for _, offset := range rand.Perm(portCount) {
		if len(addrs) == n {
			return addrs, nil
		}

		addr := fmt.Sprintf("127.0.0.1:%d", firstPort+offset)
		l, err := new(net.ListenConfig).Listen(ctx, "tcp", addr)
		if errors.Is(err, syscall.EADDRINUSE) {
			continue
		}
		if err != nil {
			return nil, err
		}
		if err := l.Close(); err != nil {
			return nil, err
		}
		addrs = append(addrs, addr)
	}
	return nil, fmt.Errorf("too few free ports from %d to %d", firstPort, firstPort+portCount-1)
}
