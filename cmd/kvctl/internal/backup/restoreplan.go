package backup

import (
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/view"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
)

// restorePlan prints what the restore of a prefix would do with each key. It prints keys immediately, because they may not
// fit into memory.
type restorePlan struct {
	*cli.App
	table *cli.Table
	keys  int
}

// plannedKey is a key that a restore would write or delete, in JSON output.
type plannedKey struct {
	Key       *string `json:"key,omitempty"`        // if it is valid UTF-8
	KeyBase64 string  `json:"key_base64,omitempty"` // otherwise
	Change    string  `json:"change"`               // add, change or delete
}

func (p *restorePlan) add(key, change string) error {
	p.keys++
	switch p.Output {
	case cli.OutputJSON:
		separator := ",\n"
		if p.keys == 1 {
			separator = "{\"keys\":[\n"
		}
		kv := view.NewKeyValue(client.KeyValue{Key: key}, false)
		line, err := cli.MarshalJSON(plannedKey{kv.Key, kv.KeyBase64, change})
		if err == nil {
			_, err = fmt.Fprintf(p.Stdout, "%s%s", separator, line)
		}
		return err

	case cli.OutputTable:
		if p.keys == 1 {
			p.table = p.NewTable("CHANGE", "KEY")
		}
		p.table.AddRow(change, cli.FormatCell(key))
		if p.keys%cli.KeysPerPage == 0 { // align each page separately, because a table buffers everything until a flush
			return p.table.Flush()
		}
		return nil
	}

	_, err := fmt.Fprintf(p.Stdout, "%s\t%s\n", change, cli.KeyField(key))
	return err
}

// printSummary prints the summary after the keys. In JSON, both are one object.
func (p *restorePlan) printSummary(done *prefixResult) error {
	switch {
	case p.Output == cli.OutputJSON && p.keys == 0:
		done.Keys = []plannedKey{}
		return p.PrintJSON(done)
	case p.Output == cli.OutputJSON:
		line, err := cli.MarshalJSON(done)
		if err == nil {
			_, err = fmt.Fprintf(p.Stdout, "\n],%s\n", line[1:]) // the beginning of the object has been printed by add
		}
		return err
	case p.table != nil:
		return p.table.Flush()
	}
	return nil
}
