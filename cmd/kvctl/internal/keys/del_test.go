package keys

import (
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/clitest"
)

// TestDeleteTakesOneKey: a second key is rejected, because etcdctl takes it for the end of a range, and rm for another key.
func TestDeleteTakesOneKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		addr := clitest.StartNode(t, func(*grpc.Server) {})
		status, _, errs := clitest.Run(t, program, "rm", "a", "b", "--endpoints", addr)
		if status != cli.ExitUsage || !strings.Contains(errs, "rm accepts one key, received 2") {
			t.Errorf("status %d, stderr %q", status, errs)
		}
	})
}
