package etcd

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// formatRevision formats a revision so that replaceRevisions finds it.
func formatRevision(revision int64) string { return fmt.Sprintf("<%d>", revision) }

var markedRevisionPattern = regexp.MustCompile(`<\d+>`)

// replaceRevisions replaces each revision by its rank among all revisions in the lines, because only their order is the
// same in all clusters.
func replaceRevisions(lines []string) []string {
	var revisions []int
	for _, line := range lines {
		for _, r := range markedRevisionPattern.FindAllString(line, -1) {
			n, _ := strconv.Atoi(r[1 : len(r)-1]) // the pattern only matches digits
			revisions = append(revisions, n)
		}
	}
	slices.Sort(revisions)
	revisions = slices.Compact(revisions)

	for i := range lines {
		lines[i] = markedRevisionPattern.ReplaceAllStringFunc(lines[i], func(r string) string {
			n, _ := strconv.Atoi(r[1 : len(r)-1])
			rank, _ := slices.BinarySearch(revisions, n)
			return "r" + strconv.Itoa(rank)
		})
	}
	return lines
}

func formatVersion(kv *mvccpb.KeyValue) string {
	if kv == nil {
		return "nothing"
	}
	text := fmt.Sprintf("%s=%s", kv.Key, kv.Value)
	if kv.CreateRevision != 0 {
		text += " created " + formatRevision(kv.CreateRevision)
	}
	text += fmt.Sprintf(" mod %s version %d", formatRevision(kv.ModRevision), kv.Version)
	if kv.Lease != 0 && len(kv.Value) > 0 { // etcd leaves out most leases when it returns keys only
		text += " leased"
	}
	return text
}

func formatVersions(kvs []*mvccpb.KeyValue) string {
	var texts []string
	for _, kv := range kvs {
		texts = append(texts, formatVersion(kv))
	}
	return "[" + strings.Join(texts, ", ") + "]"
}

func getResponse(r *clientv3.GetResponse) string {
	return fmt.Sprintf("%s of %d, more %t", formatVersions(r.Kvs), r.Count, r.More)
}

func deleteResponse(r *clientv3.DeleteResponse) string {
	return fmt.Sprintf("%d deleted %s", r.Deleted, formatVersions(r.PrevKvs))
}

// txnResponse formats the response to a transaction, and reports whether the transaction has changed a key.
func txnResponse(r *clientv3.TxnResponse) (text string, wrote bool) {
	var texts []string
	for _, op := range r.Responses {
		switch op := op.Response.(type) {
		case *etcdserverpb.ResponseOp_ResponseRange:
			texts = append(texts, getResponse((*clientv3.GetResponse)(op.ResponseRange)))
		case *etcdserverpb.ResponseOp_ResponsePut:
			texts, wrote = append(texts, formatVersion(op.ResponsePut.PrevKv)), true
		case *etcdserverpb.ResponseOp_ResponseDeleteRange:
			texts = append(texts, deleteResponse((*clientv3.DeleteResponse)(op.ResponseDeleteRange)))
			wrote = wrote || op.ResponseDeleteRange.Deleted > 0
		case *etcdserverpb.ResponseOp_ResponseTxn:
			inner, innerWrote := txnResponse((*clientv3.TxnResponse)(op.ResponseTxn))
			texts, wrote = append(texts, inner), wrote || innerWrote
		}
	}
	return fmt.Sprintf("%t {%s}", r.Succeeded, strings.Join(texts, "; ")), wrote
}
