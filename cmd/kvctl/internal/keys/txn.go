package keys

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

func newTxn(a *cli.App) *cobra.Command {
	var file string
	var fences fenceFlags
	cmd := &cobra.Command{
		Use:   "txn [-f FILE]",
		Short: "Execute a transaction",
		Long: "Execute an atomic if/then/else transaction. If all comparisons succeed, the \"then\" operations run. Otherwise, the\n" +
			"\"else\" operations run and the command exits with status 3. Keys can be on any shard. Keys that share a {tag} are on\n" +
			"the same shard, so the transaction takes one round trip instead of two.\n\n" +
			"With -f, the transaction is read as JSON or YAML from a file (- for stdin), with these fields:\n\n" +
			"  if          Comparisons. Each has key, op (=, !=, < or >; default =), and one of value, version, create_revision,\n" +
			"              mod_revision or lease. To check that no key in a range has a newer mod revision, use prefix (or start\n" +
			"              and end) with none_newer; add count to also check the number of keys.\n" +
			"  then, else  Operations: put (key, value, prev; one of lease, ttl and keep_ttl), get (key),\n" +
			"              delete (key, prev; or prefix; or start, end; or all) and range (prefix or start, end; limit, reverse,\n" +
			"              keys_only, count_only).\n" +
			"  fences      Pairs of lock and token. If any of these locks is not held, neither branch runs and the command exits\n" +
			"              with status 3.\n\n" +
			"The operation increment (key, add, min, max; ttl or ensure_ttl) works like 'kvctl incr'. If it is rejected, nothing is\n" +
			"written and the command exits with status 3.\n\n" +
			"The operations push (queue, value, priority, name, replace; delay or at), put_job (queue, name, value, priority;\n" +
			"delay or at), cancel (queue, name, running), job_state (queue, name) and ack (queue, id) act on queues. An ack is\n" +
			"only valid in \"then\", and adds the comparison that its message is in flight. Do not renew the message concurrently.\n" +
			"The comparison job (queue, name, state, has_next, mod_revision) checks whether a named job is none, pending or taken,\n" +
			"and with the mod_revision from 'kvctl queue show -o json', whether it is unchanged.\n\n" +
			"For binary keys and values, use key_base64 and value_base64. The field text is an alias for value.\n\n" +
			"Without -f, three sections are read from stdin, each terminated by a blank line: comparisons, success operations and\n" +
			"failure operations. A comparison has the form value(\"K\") = \"V\", or compares version, create, mod or lease to a\n" +
			"number. The operations are put K V, get K and del K; get and del also accept --prefix P, and del accepts --all.\n" +
			"Quote arguments that contain spaces.",
		Example: `  kvctl txn -f - <<< '{"if":[{"key":"{a}x","version":0}],` + "\n" +
			`    "then":[{"put":{"key":"{a}x","value":"1"}}],"else":[{"get":{"key":"{a}x"}}]}'` + "\n" +
			`  printf 'version("{a}x") = "0"\n\nput {a}x 1\n\nget {a}x\n' | kvctl txn`,
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			txn, err := readTxn(a, cmd.Flags().Changed("file"), file)
			if err != nil {
				return err
			}
			return runTxn(a, cmd, txn, fences)
		},
	}

	cmd.AddCommand(newTxnList(a), newTxnResolve(a))
	cmd.Flags().StringVarP(&file, "file", "f", "", "read a JSON or YAML transaction from this `file` (- for stdin)")
	a.AddTraceFlag(cmd)
	fences.addFlags(cmd)
	return cmd
}

func readTxn(a *cli.App, hasFile bool, file string) (*jsonapi.Txn, error) {
	if !hasFile {
		return readTxnText(a)
	}
	data, err := a.ReadValue(nil /* args */, true /* hasFile */, file)
	if err != nil {
		return nil, err
	}
	txn, err := jsonapi.ParseTxn(data)
	if err != nil {
		return nil, &cli.UsageError{Err: err}
	}
	return txn, nil
}

// errElseExecuted sets the exit status after the else branch was executed and its results were printed.
var errElseExecuted = errors.New("comparison failed: the else branch was executed")

func runTxn(a *cli.App, cmd *cobra.Command, spec *jsonapi.Txn, fences fenceFlags) error {
	txn, err := spec.ToClient()
	if err != nil {
		return &cli.UsageError{Err: err}
	}
	txn.Fences = append(txn.Fences, fences...)
	for _, op := range slices.Concat(spec.Then, spec.Else) {
		if op.Delete != nil {
			a.NoteSkippedKeys(cmd, selectionOf(op.Delete.Keys))
		}
		if op.Range != nil {
			a.NoteSkippedKeys(cmd, selectionOf(op.Range.Keys))
		}
	}

	return a.WithClient(cmd, cli.DefaultTimeout, func(ctx context.Context, c *client.Client) error {
		resolved, err := spec.ResolveQueueOps(ctx, c, txn)
		if err != nil {
			return err
		}

		res, err := resolved.Commit(ctx, c)
		err = cli.SettleOutcome(cmd.Context(), err, func(s client.Settled) error {
			if !s.Succeeded && len(resolved.ElseJobs) > 0 { // Commit has returned the results of ThenJobs
				return client.ErrAnswerLost
			}
			res.TxnResult = client.TxnResult{Succeeded: s.Succeeded, Revision: s.Revision}
			for _, op := range spec.ExecutedOps(s.Succeeded) {
				// A settled outcome has no per-operation results, so it only suffices for operations that return no data.
				isQueueOp := op.Push != nil || op.Ack != nil || op.Cancel != nil || op.PutJob != nil || op.JobState != nil
				isPlainPut := op.Put != nil && !op.Put.Prev
				if !isQueueOp && !isPlainPut {
					return client.ErrAnswerLost
				}
				res.Results = append(res.Results, client.OpResult{})
			}
			return nil
		})
		if err != nil {
			return err
		}

		ops := spec.Executed(res)
		if a.Output != cli.OutputJSON {
			printTxn(a, res.TxnResult, ops)
		} else if err := a.PrintJSON(jsonapi.NewTxnResult(res.TxnResult, ops, jsonapi.AllFields)); err != nil {
			return err
		}
		if err := checkComplete(ops); err != nil {
			return err
		}
		if !res.Succeeded {
			return errElseExecuted
		}
		return nil
	})
}

func selectionOf(keys jsonapi.Keys) cli.Selection {
	text := func(field *string) string { return *cmp.Or(field, new("")) }
	return cli.Selection{Prefix: text(keys.Prefix), Start: text(keys.Start), End: text(keys.End)}
}

// checkComplete returns an error if the result of an executed operation is missing, or is a range that ends before its limit.
func checkComplete(ops []jsonapi.ExecutedOp) error {
	for i, op := range ops {
		if op.Result.Err != nil {
			return fmt.Errorf("operation %d: %w", i+1, op.Result.Err)
		}
		if op.Result.More && (op.Range.Limit == 0 || len(op.Result.KVs) < int(op.Range.Limit)) {
			return fmt.Errorf("operation %d: %w: only %d keys of its range fit, so set a limit", i+1, client.ErrAnswerLost, len(op.Result.KVs))
		}
	}
	return nil
}

// printTxn prints the result of each operation in the same format as 'kvctl range'. Write errors surface when stdout is
// flushed.
func printTxn(a *cli.App, res client.TxnResult, ops []jsonapi.ExecutedOp) {
	verdict := "succeeded"
	if !res.Succeeded {
		verdict = "a compare did not hold"
	}
	fmt.Fprintf(a.Stdout, "%s, revision %d\n", verdict, res.Revision)
	for _, op := range ops {
		printResult(a, &op.Result, op)
	}
}

func printResult(a *cli.App, result *client.OpResult, op jsonapi.ExecutedOp) {
	show := func(kv *client.KeyValue) {
		if kv != nil {
			fmt.Fprintf(a.Stdout, "%s\t%s\n", cli.KeyField(kv.Key), cli.ValueField(kv.Value))
		}
	}

	switch {
	case op.Push != nil:
		fmt.Fprintln(a.Stdout, "pushed", jsonapi.NewPushResponse(op.Job).Pushed)
	case op.Cancel != nil && jsonapi.NewCancelResponse(op.Job).Canceled:
		fmt.Fprintln(a.Stdout, "canceled 1")
	case op.Cancel != nil:
		fmt.Fprintln(a.Stdout, "canceled 0, found", op.Job.Found)
	case op.JobState != nil, op.PutJob != nil:
		fmt.Fprintln(a.Stdout, "found", op.Job.Found)
	case op.Ack != nil:
		fmt.Fprintln(a.Stdout, "acknowledged", op.Ack.ID)
	case result.Err != nil:
		fmt.Fprintf(a.Stdout, "%v\n", result.Err)
	case op.Put != nil:
		fmt.Fprintln(a.Stdout, "put", cli.KeyField(keyOfPut(op.Put)))
		show(result.KV)
	case op.Increment != nil:
		fmt.Fprintf(a.Stdout, "sum %d\n", result.Sum)
	case op.Delete != nil:
		fmt.Fprintf(a.Stdout, "deleted %d\n", result.Count)
		show(result.KV)
	case op.Get != nil && result.KV == nil:
		fmt.Fprintln(a.Stdout, "no such key")
	case op.Get != nil:
		show(result.KV)
	case op.Range != nil && op.Range.CountOnly:
		fmt.Fprintf(a.Stdout, "count %d\n", result.Count)
	default:
		for _, kv := range result.KVs {
			if op.Range.KeysOnly {
				fmt.Fprintln(a.Stdout, cli.KeyField(kv.Key))
			} else {
				show(&kv)
			}
		}
		if result.More {
			fmt.Fprintln(a.Stdout, "there are more keys")
		}
	}
}

// keyOfPut returns the key of a put that Txn.ToClient has validated.
func keyOfPut(put *jsonapi.Put) string {
	if put.Key != nil {
		return *put.Key
	}
	key, _ := base64.StdEncoding.DecodeString(*put.KeyBase64)
	return string(key)
}
