package main

import (
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/kvd-io/kvd/server"
)

// reloader makes nodes reload their certificates after SIGHUP. If the signal comes from a terminal that was closed, the
// nodes stop instead, because the user could no longer stop them with Ctrl-C.
type reloader struct {
	nodes      atomic.Pointer[[]*server.Node] // nil until the nodes are open
	stop       func()
	signal     chan os.Signal
	goroutines sync.WaitGroup
}

// reloadOnHangup installs the SIGHUP handler. stop must shut down the process.
func reloadOnHangup(stop func()) *reloader {
	// Under nohup, the process is meant to outlive its terminal.
	tiedToTerminal := !signal.Ignored(syscall.SIGHUP) && hasTerminal()
	r := &reloader{stop: stop, signal: make(chan os.Signal, 1)}
	signal.Notify(r.signal, syscall.SIGHUP)

	r.goroutines.Go(func() {
		for range r.signal {
			if tiedToTerminal && !hasTerminal() {
				r.stop()
				return
			}
			r.reload()
		}
	})
	return r
}

func (r *reloader) reload() {
	nodes := r.nodes.Load()
	if nodes == nil {
		return // nodes read their certificates when they open
	}
	for _, n := range *nodes {
		_ = n.Reload() // the node logs the error
	}
}

// activity returns a number that grows with each request to the nodes.
func (r *reloader) activity() (total uint64) {
	if nodes := r.nodes.Load(); nodes != nil {
		for _, n := range *nodes {
			total += n.Activity()
		}
	}
	return total
}

func (r *reloader) close() {
	signal.Stop(r.signal)
	close(r.signal)
	r.goroutines.Wait()
}

// hasTerminal reports whether this process has a controlling terminal.
func hasTerminal() bool {
	tty, err := os.OpenFile("/dev/tty", os.O_RDONLY|syscall.O_NOCTTY, 0)
	if err != nil {
		return false
	}
	tty.Close()
	return true
}
