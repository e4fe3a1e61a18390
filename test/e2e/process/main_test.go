package process

import (
	"flag"
	"fmt"
	"os"
	"runtime"
	"testing"

	"github.com/kvd-io/kvd/test/harness/cluster"
)

func TestMain(m *testing.M) {
	// These tests wait for elections and timeouts even longer than others with processes, so more of them run concurrently. A
	// -parallel on the command line takes precedence.
	if err := flag.Set("test.parallel", fmt.Sprint(3*runtime.GOMAXPROCS(0))); err != nil {
		panic(err) // package testing has this flag
	}
	os.Exit(cluster.Run(m))
}
