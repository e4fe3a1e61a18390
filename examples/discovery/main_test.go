package main

import (
	"context"
	"io"
	"testing"

	"github.com/kvd-io/kvd/examples/internal/exampletest"
	"github.com/kvd-io/kvd/server/kvdtest"
)

// TestDiscovery: watchers see instances join and leave, including those that registered before the watch began.
func TestDiscovery(t *testing.T) {
	endpoint := kvdtest.Start(t).Endpoints()[0]
	start := func(addr string) *exampletest.Instance {
		return exampletest.Start(t, func(ctx context.Context, out io.Writer) error { return run(ctx, out, endpoint, addr) })
	}
	watcher := start("")
	watcher.Expect("instances: []")
	first := start("web1:80")
	watcher.Expect("instances: [web1:80]")
	start("web2:80")
	watcher.Expect("instances: [web1:80 web2:80]")
	first.Stop()
	watcher.Expect("instances: [web2:80]")

	lateWatcher := start("")
	lateWatcher.Expect("instances: [web2:80]")
}
