package backup

import (
	"fmt"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// restorePlan prints the changes of a dry-run prefix restore. It streams them, because they may not fit in memory.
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

func (p *restorePlan) add(key string, kind keyChange) error {
	change := string(kind)
	p.keys++
	switch p.Output {
	case cli.OutputJSON:
		separator := ",\n"
		if p.keys == 1 {
			separator = "{\"keys\":[\n"
		}
		kv := jsonapi.NewKeyValue(client.KeyValue{Key: key}, false /* withValue */, jsonapi.AllFields)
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
		// Align each page separately, because a table buffers its rows until it is flushed.
		if p.keys%cli.KeysPerPage == 0 {
			return p.table.Flush()
		}
		return nil
	}

	_, err := fmt.Fprintf(p.Stdout, "%s\t%s\n", change, cli.KeyField(key))
	return err
}

// printSummary prints the summary after the keys. In JSON, both are one object.
func (p *restorePlan) printSummary(result *prefixResult) error {
	switch {
	case p.Output == cli.OutputJSON && p.keys == 0:
		result.Keys = []plannedKey{}
		return p.PrintJSON(result)
	case p.Output == cli.OutputJSON:
		line, err := cli.MarshalJSON(result)
		if err == nil {
			_, err = fmt.Fprintf(p.Stdout, "\n],%s\n", line[1:]) // add has already printed the opening brace
		}
		return err
	case p.table != nil:
		return p.table.Flush()
	}
	return nil
}
