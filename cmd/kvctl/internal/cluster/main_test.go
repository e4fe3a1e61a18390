package cluster

import (
	"testing"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
	"github.com/kvd-io/kvd/test/harness/parallel"
)

// program is kvctl with only the commands of this package. It reaches only the servers of clitest.
var program = cli.Program{Groups: []cli.Group{Group}, Dial: clitest.Dial}

func TestMain(m *testing.M) {
	parallel.SetDefault(4)
	m.Run()
}
