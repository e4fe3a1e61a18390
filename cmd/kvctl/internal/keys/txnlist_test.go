package keys

import (
	"bufio"
	"errors"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// TestTxnListQuotesKeys: each transaction is on one line, and JSON has its keys unchanged.
func TestTxnListQuotesKeys(t *testing.T) {
	for output, want := range map[string]string{
		cli.OutputText: ` a "b\nc" "\xff\n"` + "\n",
		cli.OutputJSON: `"keys":["a","b\nc",`,
	} {
		var out strings.Builder
		a := &cli.App{Output: output, Stdout: bufio.NewWriter(&out)}
		txns := []client.TxnInfo{{Keys: []string{"a", "b\nc", "\xff\n"}}}
		if err := errors.Join(printTxns(a, txns), a.Stdout.Flush()); err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(out.String(), want) {
			t.Errorf("-o %s: got %q, want %q in it", output, &out, want)
		}
	}
}
