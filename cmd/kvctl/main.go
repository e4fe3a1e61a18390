package main

import (
	"os"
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
	os.Exit(program.Main())
}
