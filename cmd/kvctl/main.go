package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	_ "time/tzdata" // --as-of uses the local time zone, even in a container without a time zone database

	"github.com/kvd-io/kvd/cmd/kvctl/internal/backup"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cluster"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/coordination"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/keys"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/security"
	"github.com/kvd-io/kvd/internal/release"
)

// version can be overridden at link time (-X main.version=...).
var version = release.Version

// program is kvctl with all its commands.
var program = cli.Program{
	Version: version,
	Groups:  []cli.Group{keys.Group, coordination.Group, cluster.Group, security.Group, backup.Group},
}

func main() {
	os.Exit(mainStatus())
}

func mainStatus() int {
	signals := cli.WithoutIgnoredSignals(os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	signalCtx, stop := signal.NotifyContext(context.Background(), signals...)
	defer stop()

	// Forward the cancellation to a plain context. signalCtx's cause names the signal, and requests would return that
	// instead of context.Canceled.
	ctx, cancel := context.WithCancel(context.Background())
	stopForwarding := context.AfterFunc(signalCtx, cancel)
	defer stopForwarding()

	return program.Run(ctx, os.Args[1:], os.Stdin, os.Stdout, os.Stderr, os.Environ())
}
