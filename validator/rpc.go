package main

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/common/hexutil"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/eth/filters"
	"github.com/ethereum/go-ethereum/rlp"
	"github.com/ethereum/go-ethereum/rpc"
)

const (
	maxLongPollSeconds = 25 // go-ethereum's server gives up after 30.
	maxFilteredBlocks  = 32 // A client that is further behind gets its answer at once.
)

func (n *node) apis() []rpc.API {
	logs := filters.NewFilterAPI(filters.NewFilterSystem(n.app.eth.APIBackend, filters.Config{}))
	return []rpc.API{
		{Namespace: "eth", Service: logs}, {Namespace: "eth", Service: ethAPI{n}}, {Namespace: "swarm", Service: swarmAPI{n}},
	}
}

// ethAPI replaces the methods that depend on go-ethereum's pool, prices or network.
type ethAPI struct{ node *node }

func (ethAPI) GasPrice() hexutil.Uint64             { return 0 }
func (ethAPI) MaxPriorityFeePerGas() hexutil.Uint64 { return 0 }
func (api ethAPI) Syncing() bool                    { return api.node.isSyncing() }

func (api ethAPI) SendRawTransaction(raw hexutil.Bytes) (common.Hash, error) {
	n, tx := api.node, new(types.Transaction)
	if err := tx.UnmarshalBinary(raw); err != nil {
		return common.Hash{}, err
	}
	// Other members can send transactions through this node, but must not get its key's signature for a registration.
	if sender, _ := types.Sender(n.app.pool.signer, tx); isRegistration(tx) && sender != n.account {
		return common.Hash{}, errors.New("invalid transaction: a site must register through its own node")
	}
	encoded, err := rlp.EncodeToBytes(entry{Tx: tx, Sponsor: sponsor(n.signer.key, tx)})
	if err != nil {
		return common.Hash{}, err
	}
	canRun, err := n.app.pool.add(encoded)
	if err == nil && n.isStarted.Load() {
		n.offer(encoded, !canRun) // The mempool passes on only what can run.
	}
	return tx.Hash(), err
}

func (api ethAPI) GetTransactionCount(ctx context.Context, account common.Address, at rpc.BlockNumberOrHash) (hexutil.Uint64, error) {
	if number, ok := at.Number(); ok && number == rpc.PendingBlockNumber {
		return hexutil.Uint64(api.node.app.pool.nextNonce(account)), nil
	}
	db, _, err := api.node.app.eth.APIBackend.StateAndHeaderByNumberOrHash(ctx, at)
	if err != nil {
		return 0, err
	}
	nonce := db.GetNonce(account)
	return hexutil.Uint64(nonce), db.Error()
}

type swarmAPI struct{ node *node }

// blockFilter names the blocks that end a long poll during its first Seconds: those with a log whose first topic is in
// Topics, or with a transaction of an account in From.
type blockFilter struct {
	Seconds float64
	Topics  oneOrMore[common.Hash]
	From    oneOrMore[common.Address]
}

type oneOrMore[T any] []T

func (list *oneOrMore[T]) UnmarshalJSON(text []byte) error {
	if text[0] == '"' {
		text = slices.Concat([]byte("["), text, []byte("]"))
	}
	return json.Unmarshal(text, (*[]T)(list))
}

func (f *blockFilter) matches(a *app, number uint64) bool {
	chain := a.eth.BlockChain()
	block := chain.GetBlockByNumber(number)
	for index, receipt := range chain.GetReceiptsByHash(block.Hash()) {
		sender, _ := types.Sender(a.pool.signer, block.Transactions()[index])
		hasTopic := func(log *types.Log) bool { return len(log.Topics) > 0 && slices.Contains(f.Topics, log.Topics[0]) }
		if slices.Contains(f.From, sender) || slices.ContainsFunc(receipt.Logs, hasTopic) {
			return true
		}
	}
	return false
}

// WaitForBlock is the embedded chain's long poll.
func (api swarmAPI) WaitForBlock(ctx context.Context, above int64, seconds float64, filter *blockFilter) hexutil.Uint64 {
	return hexutil.Uint64(api.node.app.waitForBlock(ctx, above, min(seconds, maxLongPollSeconds), filter))
}

func (a *app) waitForBlock(ctx context.Context, above int64, seconds float64, filter *blockFilter) int64 {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(seconds*float64(time.Second)))
	defer cancel()
	if filter != nil && above >= max(0, a.tip.Load().header.Number.Int64()-maxFilteredBlocks) {
		filtering, cancel := context.WithTimeout(ctx, time.Duration(min(filter.Seconds, seconds)*float64(time.Second)))
		defer cancel()
		for seen := above; a.waitForHeight(filtering, seen) > seen && !filter.matches(a, uint64(seen+1)); {
			seen++
		}
	}
	return a.waitForHeight(ctx, above)
}

// waitForHeight returns the latest block's number once it is above a number, or when the context ends.
func (a *app) waitForHeight(ctx context.Context, above int64) int64 {
	for {
		tip := a.tip.Load()
		if height := tip.header.Number.Int64(); height > above || ctx.Err() != nil {
			return height
		}
		select {
		case <-tip.replaced:
		case <-ctx.Done():
		}
	}
}

// Greeting returns what another site's node needs from this one. The argument is that node's key.
func (api swarmAPI) Greeting(key common.Hash) map[string]any {
	n := api.node
	n.witness.update(n.comet.BlockStore(), n.consensus.GetRoundState())
	return map[string]any{
		"version": version, "protocol": protocol, "time": time.Now().Unix(), "height": n.app.tip.Load().header.Number,
		"identity": hexutil.Bytes(n.identity), "vote": hexutil.Bytes(n.witness.latestVote(key)),
		"signs": n.isSigning(),
	}
}

// Status describes the node for its supervisor.
func (api swarmAPI) Status() map[string]any {
	n, tip := api.node, api.node.app.tip.Load()
	open := n.consensus.GetRoundState()
	overQuota := []common.Address{}
	debts := newBudget(tip, tip.nextTime()).debts
	for _, site := range tip.sites {
		if debts[site.Account] > quotaBurst-usableGas {
			overQuota = append(overQuota, site.Account)
		}
	}
	return map[string]any{
		"version": version, "time": time.Now().Unix(), "key": n.signer.publicKey(), "height": tip.header.Number,
		"block_time": tip.header.Time, "syncing": n.isSyncing() || n.isReading.Load(), "recovering": n.signer.isRecovering,
		"sites": tip.sites, "signed_twice": n.witness.doubleSigners(n.app), "over_quota": overQuota,
		"caught_up": !n.isSyncing(), "voting": n.voters(tip, open), "waiting": n.stall.seconds.Load(),
		"changing": isChanging(tip, open),
	}
}
