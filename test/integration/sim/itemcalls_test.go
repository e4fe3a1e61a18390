package sim

import (
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// callsWithoutItems has the public calls that TestItemCosts does not measure, by API. They handle one key, lock, lease or message, or
// describe the cluster itself: its nodes, shards and open transactions, and the single record of its users and settings. In Go, a name
// without a type continues the previous one's.
var callsWithoutItems = map[string]string{
	"Go": `IdempotentSeed IsIdempotent LockScopeOf Unfenced WithFences
		Client.Get .GetWithInfo .Put .Delete .Increment .IncrementFenced .IncrementWith .SetTTL .RemoveTTL .Grant .KeepAlive
		.AcquireLock .AwaitLock .AwaitLockEnd .ReleaseLock .RenewLock .UpdateLock
		Tx.AssumeMissing .Context .Delete .Fence .Get .Increment .Put
		OutcomeUnknownError.Settle HistoryHold.Close .Move LockScope.Enter
		Admin.AccessControl .AdvanceRevision .Archives .BackupAccess .BeginRestore .ChangeSwitchover .CheckConsistency .CheckDisk .ClusterMap
		.Compact .CompleteRestore .CreateKeyspace .CreateToken .DeleteRole .DeleteUser .Demote .FinishRestore .FinishUpgrade .Health
		.HoldHistory .LatestClusterMap .MakeStandby .Members .Metrics .NoncompliantClients .PendingTxns .PlanRecovery .Quotas .Recover
		.RemoveQuota .ReplaceUsers .ReplicaDigest .ReportArchive .RequireTLS .Reshard .ResolveTxns .RestoreAccess .RevokeToken
		.SetAccessMode .SetNodeState .SetPolicy .SetQuota .SetReadOnly .SetSyncing .ShardDigests .Status .Top .UnregisterArchive
		.UpdateRole .UpdateUser .WhoAmI
		Barrier.Hold .Release .Wait DoubleBarrier.Enter .Leave Election.Campaign .Lead .Leader .Observe Leadership.Proclaim .Resign
		Held.Context .Do .Unlock Mutex.Do .Lock .TryLock RWMutex.RLock .TryRLock Semaphore.Acquire .TryAcquire Session.Lease .Once
		PriorityQueue.Push Queue.Ack .AckTx .CancelJob .CancelJobTx .Do .Enqueue .Fail .GetJob .GetJobTx .JobState .Nack .NackAfter .Pause
		.Pop .Push .PushJob .PushJobTx .PushOps .PushTx .PushWith .PutJob .PutJobTx .Release .Renew .ReplaceJob .ReplaceJobTx .Resume
		.TryPop .Wait`,
	"HTTP": `getKey putKey changeTTL deleteKey addToKey issueIdempotencyKey releaseLatch grantLease renewLease acquireLock releaseLock
		pushMessage dropDeadLetter retryDeadLetter getJob putJob popMessage pauseQueue resumeQueue ackMessage nackMessage releaseMessage
		renewMessage getCluster getPlan getSamples getFindings getTop listArchives getAccess whoAmI`,
	"etcd": `Put Compact LeaseGrant MemberAdd MemberRemove MemberUpdate MemberList MemberPromote Alarm Status Defragment Hash HashKV Snapshot
		MoveLeader Downgrade AuthStatus Authenticate Lock Unlock Campaign Proclaim Leader Observe Resign`,
	"Consul": `serveRoot putKey createSession renewSession showSession showLeader showPeers showSelf listMembers maintainService showService
		maintainNode registerCheck deregisterCheck passCheck warnCheck failCheck updateCheck listDatacenters`,
	"ZooKeeper": `Create Create2 CreateContainer CreateTTL Delete Exists GetData SetData GetACL SetACL Sync Ping Check CheckWatches
		RemoveWatches AddWatch Auth SASL WhoAmI`,
}

// callDeclarations has the file that declares the calls of each gateway, and a pattern for their names.
var callDeclarations = map[string]struct{ glob, pattern string }{
	"HTTP":      {"server/gateway/web/openapi.yaml", `operationId: (\w+)`},
	"etcd":      {"proto/etcdpb/*.proto", `\brpc (\w+)\(`},
	"Consul":    {"server/gateway/consul/routes.go", `\(\*call\)\.(\w+)\}`},
	"ZooKeeper": {"server/gateway/zookeeper/wire.go", `(?m)^\top([A-Z]\w+) += `},
}

// checkAllCallsAreClassified checks that each public call is either measured, or has no items.
func checkAllCallsAreClassified(t *testing.T, measured map[string]bool) {
	for api, list := range callsWithoutItems {
		withoutItems := strings.Fields(list)
		for i, name := range withoutItems {
			if strings.HasPrefix(name, ".") {
				typeName, _, _ := strings.Cut(withoutItems[i-1], ".")
				withoutItems[i] = typeName + name
			}
		}

		calls := publicCalls(t, api)
		if len(calls) < len(withoutItems)/2 {
			t.Errorf("%s: found only the calls %q", api, calls)
		}
		for _, name := range calls {
			if !measured[api+" "+name] && !slices.Contains(withoutItems, name) {
				t.Errorf("%s %s has no row in itemScripts: add one, or add the call to callsWithoutItems", api, name)
			}
		}
	}
}

func publicCalls(t *testing.T, api string) (names []string) {
	if api == "Go" {
		return slices.Concat(publicGoCalls(t, "client"), publicGoCalls(t, "client/concurrency"))
	}
	for _, text := range readSources(t, callDeclarations[api].glob) {
		for _, match := range regexp.MustCompile(callDeclarations[api].pattern).FindAllStringSubmatch(text, -1) {
			names = append(names, match[1])
		}
	}
	return names
}

// publicGoCalls returns the functions and methods that can send requests, because they have a context or a transaction. It omits the
// experimental ones, which the gateways' rows cover.
func publicGoCalls(t *testing.T, dir string) (names []string) {
	fset := token.NewFileSet()
	var files []*ast.File
	for path, text := range readSources(t, dir+"/*.go") {
		file, err := parser.ParseFile(fset, path, text, parser.ParseComments)
		noError(t, err)
		files = append(files, file)
	}
	pkg, err := doc.NewFromFiles(fset, files, dir)
	noError(t, err)

	sendsRequests := regexp.MustCompile(`^func\(\w+ (context\.Context|\*client\.Tx)`)
	add := func(prefix string, funcs []*doc.Func) {
		for _, f := range funcs {
			isCall := prefix == "Tx." || sendsRequests.MatchString(types.ExprString(f.Decl.Type))
			if isCall && !strings.Contains(f.Doc, "Experimental:") {
				names = append(names, prefix+f.Name)
			}
		}
	}
	add("", pkg.Funcs)
	for _, typ := range pkg.Types {
		add("", typ.Funcs)
		if !strings.Contains(typ.Doc, "Experimental:") {
			add(typ.Name+".", typ.Methods)
		}
	}
	return names
}

// readSources returns the files of the module that match a pattern, without tests.
func readSources(t *testing.T, glob string) map[string]string {
	paths, err := filepath.Glob("../../../" + glob)
	noError(t, err)
	texts := make(map[string]string)
	for _, path := range paths {
		if !strings.HasSuffix(path, "_test.go") {
			text, err := os.ReadFile(path)
			noError(t, err)
			texts[path] = string(text)
		}
	}
	return texts
}
