package web

import (
	"net/http"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// routes are the methods of the API. openapi.yaml describes them.
var routes = []route{
	{
		method:       http.MethodGet,
		path:         "keys",
		accessesData: true,
		params:       listParams,
		serve:        listKeys,
	},
	{
		method:       http.MethodDelete,
		path:         "keys",
		accessesData: true,
		params:       append(slices.Clone(selectParams), "all"),
		serve:        deleteKeys,
	},
	{
		method:       http.MethodGet,
		path:         "keys",
		hasName:      true,
		accessesData: true,
		params:       append(slices.Clone(readParams), "key"),
		serve:        getKey,
	},
	{
		method:       http.MethodPut,
		path:         "keys",
		hasName:      true,
		accessesData: true,
		params:       []string{"key", "ttl", "keep_ttl", "lease", "fence", "prev"},
		maxBody:      client.MaxSpaceValueSize,
		serve:        putKey,
	},
	{
		method:       http.MethodPatch,
		path:         "keys",
		hasName:      true,
		accessesData: true,
		params:       []string{"key", "ttl", "prev"},
		serve:        changeTTL,
	},
	{
		method:       http.MethodDelete,
		path:         "keys",
		hasName:      true,
		accessesData: true,
		params:       []string{"key", "fence", "prev"},
		serve:        deleteKey,
	},
	{
		method:       http.MethodPost,
		path:         "keys",
		hasName:      true,
		accessesData: true,
		params:       []string{"key", "add", "ttl", "fence"},
		serve:        addToKey,
	},
	{
		method:       http.MethodGet,
		path:         "usage",
		accessesData: true,
		params:       []string{"prefix", "limit", "token"},
		serve:        showUsage,
	},
	{
		method:       http.MethodGet,
		path:         "history",
		hasName:      true,
		accessesData: true,
		params:       []string{"key", "limit"},
		serve:        showHistory,
	},
	{
		method:       http.MethodGet,
		path:         "watch",
		accessesData: true,
		isLongLived:  true,
		params:       watchParams,
		serve:        streamChanges,
	},
	{
		method:       http.MethodPost,
		path:         "txn",
		accessesData: true,
		maxBody:      maxTxnBody,
		serve:        executeTxn,
	},

	{
		method:       http.MethodGet,
		path:         "leases",
		accessesData: true,
		serve:        listLeases,
	},
	{
		method:       http.MethodPost,
		path:         "leases",
		accessesData: true,
		params:       []string{"ttl", "lock"},
		serve:        grantLease,
	},
	{
		method:       http.MethodGet,
		path:         "leases",
		hasName:      true,
		accessesData: true,
		serve:        withLeaseID(showLease),
	},
	{
		method:       http.MethodPost,
		path:         "leases",
		hasName:      true,
		accessesData: true,
		serve:        withLeaseID(renewLease),
	},
	{
		method:       http.MethodDelete,
		path:         "leases",
		hasName:      true,
		accessesData: true,
		serve:        withLeaseID(revokeLease),
	},

	{
		method:       http.MethodGet,
		path:         "locks",
		accessesData: true,
		serve:        listLocks,
	},
	{
		method:       http.MethodGet,
		path:         "locks",
		hasName:      true,
		accessesData: true,
		serve:        showLock,
	},
	{
		method:       http.MethodPost,
		path:         "locks",
		hasName:      true,
		accessesData: true,
		params:       []string{"lease", "ttl", "wait", "owner", "shared"},
		maxBody:      maxIgnoredBody,
		serve:        takeLock,
	},
	{
		method:       http.MethodDelete,
		path:         "locks",
		hasName:      true,
		accessesData: true,
		params:       []string{"token"},
		serve:        releaseLock,
	},

	{
		method:       http.MethodGet,
		path:         "queues",
		accessesData: true,
		params:       []string{"limit"},
		serve:        listQueues,
	},
	{
		method:       http.MethodGet,
		path:         "queues",
		hasName:      true,
		accessesData: true,
		params:       []string{"limit"},
		serve:        withQueue(showQueue),
	},
	{
		method:       http.MethodPost,
		path:         "queues",
		hasName:      true,
		accessesData: true,
		params:       []string{"priority", "visibility", "wait", "delay", "max_attempts"},
		maxBody:      client.MaxValueSize,
		serve:        withQueue(postQueue),
	},
	{
		method:       http.MethodDelete,
		path:         "queues",
		hasName:      true,
		accessesData: true,
		serve:        withQueue(deleteMessage),
	},

	{method: http.MethodGet, path: "cluster", serve: showCluster},
	{method: http.MethodGet, path: "plan", serve: showPlan},
	{method: http.MethodGet, path: "samples", serve: showSamples},
	{method: http.MethodGet, path: "findings", serve: showFindings},
	{
		method:       http.MethodGet,
		path:         "top",
		accessesData: true,
		serve:        showTop,
	},
	{method: http.MethodGet, path: "archives", serve: showArchives},
	{
		method:       http.MethodGet,
		path:         "access",
		accessesData: true,
		serve:        showAccess,
	},
	{method: http.MethodGet, path: "whoami", serve: whoAmI},
}
