package main

import (
	"context"
	"errors"
	"time"

	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/common/hexutil"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/eth/filters"
	"github.com/ethereum/go-ethereum/rlp"
	"github.com/ethereum/go-ethereum/rpc"
)

const maxLongPollSeconds = 25 // go-ethereum's server gives up after 30.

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

// WaitForBlock is the embedded chain's long poll, without its filter.
func (api swarmAPI) WaitForBlock(ctx context.Context, above int64, seconds float64, _ *map[string]any) hexutil.Uint64 {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(min(seconds, maxLongPollSeconds)*float64(time.Second)))
	defer cancel()
	for {
		tip := api.node.app.tip.Load()
		if tip.header.Number.Int64() > above || ctx.Err() != nil {
			return hexutil.Uint64(tip.header.Number.Uint64())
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
