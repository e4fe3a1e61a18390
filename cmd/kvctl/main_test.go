package main

import (
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/test/harness/parallel"
)

// offline is kvctl on a network without nodes. It refuses all connections, and works in virtual time.
var offline = cli.Program{Version: program.Version, Groups: program.Groups, Dial: clitest.Dial}

func TestMain(m *testing.M) {
	parallel.SetDefault(4)
	m.Run()
}
