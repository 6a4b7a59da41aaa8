package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/state"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/crypto"
	"github.com/ethereum/go-ethereum/eth"
	"github.com/ethereum/go-ethereum/log"
	"github.com/ethereum/go-ethereum/rlp"
)

// tip is what the next block depends on. It is never modified.
type tip struct {
	header   *types.Header
	sites    []site
	debts    []debt
	replaced chan struct{} // Closed when the next block is committed.
}

func (t *tip) nextTime() uint64 { return max(uint64(time.Now().Unix()), t.header.Time) }

// appHash covers only the validators, because CometBFT adds an empty block whenever this hash changes. That block
// activates new validators. The state root needs no hash here, since it is part of the signed block.
func (t *tip) appHash() []byte {
	return crypto.Keccak256(must(rlp.EncodeToBytes(validatorKeys(t.sites))))
}

// app connects the two engines: CometBFT's block n contains Ethereum's block n. It stores nothing itself. After a
// crash, CometBFT replays the blocks that go-ethereum lacks.
type app struct {
	abci.BaseApplication
	eth   *eth.Ethereum
	pool  *pool
	tip   atomic.Pointer[tip]
	peers peerList

	// Only CometBFT's consensus connection uses these.
	decided    *tip  // Between FinalizeBlock and Commit.
	seenHeight int64 // The height of the last proposal.
}

func newApp(backend *eth.Ethereum, debts []debt) *app {
	config := backend.BlockChain().Config()
	a := &app{eth: backend}
	a.pool = &pool{config: config, signer: types.LatestSigner(config), queues: map[common.Address][]*entry{}}
	a.setTip(a.tipAt(backend.BlockChain().CurrentBlock(), debts))
	return a
}

func (a *app) stateAt(header *types.Header) *state.StateDB {
	return must(a.eth.BlockChain().StateAt(header.Root, header.Number, header.Time))
}

func (a *app) tipAt(header *types.Header, debts []debt) *tip {
	return &tip{header, readSites(a.stateAt(header)), debts, make(chan struct{})}
}

func (a *app) setTip(next *tip) {
	a.eth.BlockChain().SetFinalized(next.header)
	a.eth.BlockChain().SetSafe(next.header)
	a.pool.reset(next, func() *state.StateDB { return a.stateAt(next.header) })
	if previous := a.tip.Swap(next); previous != nil {
		close(previous.replaced)
	}
}

func (a *app) Info(context.Context, *abci.RequestInfo) (*abci.ResponseInfo, error) {
	tip := a.tip.Load()
	return &abci.ResponseInfo{LastBlockHeight: tip.header.Number.Int64(), LastBlockAppHash: tip.appHash()}, nil
}

func (a *app) InitChain(context.Context, *abci.RequestInitChain) (*abci.ResponseInitChain, error) {
	tip := a.tip.Load()
	return &abci.ResponseInitChain{Validators: validatorUpdates(nil, tip.sites), AppHash: tip.appHash()}, nil
}

// CheckTx copies a transaction into the pool. CometBFT's mempool only gossips and wakes up consensus, so it must hold
// nothing that cannot run yet. Otherwise the chain would produce empty blocks forever.
func (a *app) CheckTx(_ context.Context, req *abci.RequestCheckTx) (*abci.ResponseCheckTx, error) {
	if canRun, _ := a.pool.add(req.Tx); !canRun {
		return &abci.ResponseCheckTx{Code: 1}, nil
	}
	return &abci.ResponseCheckTx{}, nil
}

// PrepareProposal builds a block with the proposer's time. CometBFT's own block time is that of the previous block's
// votes, which may be days old.
func (a *app) PrepareProposal(context.Context, *abci.RequestPrepareProposal) (*abci.ResponsePrepareProposal, error) {
	blockTime := a.tip.Load().nextTime()
	entries, debts := a.pool.take(blockTime)
	p, err := a.build(blockTime, entries, debts)
	if err != nil { // An error would stop this node, whereas the others merely refuse a proposal without a block.
		log.Error("Could not build a block", "reason", err)
		return &abci.ResponsePrepareProposal{}, nil
	}
	return &abci.ResponsePrepareProposal{Txs: [][]byte{must(rlp.EncodeToBytes(p))}}, nil
}

func (a *app) build(blockTime uint64, entries []*entry, debts []debt) (p *proposal, err error) {
	p = &proposal{Debts: debts}
	var txs []*types.Transaction
	for _, e := range entries {
		txs, p.Sponsors = append(txs, e.Tx), append(p.Sponsors, e.Sponsor)
	}
	p.Block, err = a.buildBlock(blockTime, txs)
	return p, err
}

// ProcessProposal requires only the first proposal for a height to be recent. After an outage, a validator can be
// locked on an old block, and refusing that block forever would stop the chain. The height that is open at startup is
// exempt too: CometBFT replays its proposal, and must arrive at the vote that it may have signed before the crash.
func (a *app) ProcessProposal(_ context.Context, req *abci.RequestProcessProposal) (*abci.ResponseProcessProposal, error) {
	isFirst := req.Height != a.seenHeight
	a.seenHeight = req.Height
	p, err := decodeProposal(req.Txs)
	if err == nil {
		err = checkTime(p.Block.Time(), a.tip.Load().header.Time, uint64(time.Now().Unix()), isFirst)
	}
	if err == nil {
		err = a.rebuild(p)
	}
	if err != nil {
		log.Warn("Refused a proposed block", "height", req.Height, "reason", err)
		return &abci.ResponseProcessProposal{Status: abci.ResponseProcessProposal_REJECT}, nil
	}
	return &abci.ResponseProcessProposal{Status: abci.ResponseProcessProposal_ACCEPT}, nil
}

// rebuild requires a proposal to be exactly the block that this node builds from the same transactions. It stores
// nothing, so proposals that are never decided cannot fill the disk.
func (a *app) rebuild(p *proposal) error {
	if err := p.checkRules(a.tip.Load(), a.pool.signer); err != nil {
		return err
	}
	block, err := a.buildBlock(p.Block.Time(), p.Block.Transactions())
	if err == nil && !isSameBlock(block, p.Block) {
		return errors.New("it is not the result of its transactions")
	}
	return err
}

// execute validates and stores a block without making it visible.
func (a *app) execute(ctx context.Context, p *proposal) error {
	if err := p.checkRules(a.tip.Load(), a.pool.signer); err != nil {
		return err
	}
	return a.storeBlock(ctx, p.Block)
}

// FinalizeBlock checks the block again, because a node that is catching up has not seen it as a proposal.
func (a *app) FinalizeBlock(ctx context.Context, req *abci.RequestFinalizeBlock) (*abci.ResponseFinalizeBlock, error) {
	p, err := decodeProposal(req.Txs)
	if err == nil {
		err = a.execute(ctx, p)
	}
	if err != nil {
		return nil, fmt.Errorf("cannot apply the decided block %d: %w", req.Height, err)
	}
	a.decided = a.tipAt(p.Block.Header(), p.Debts)
	return &abci.ResponseFinalizeBlock{
		TxResults:        []*abci.ExecTxResult{{}},
		ValidatorUpdates: validatorUpdates(a.tip.Load().sites, a.decided.sites),
		AppHash:          a.decided.appHash(),
	}, nil
}

// Commit makes the block visible. Doing so in FinalizeBlock would break CometBFT's crash recovery.
func (a *app) Commit(context.Context, *abci.RequestCommit) (*abci.ResponseCommit, error) {
	chain := a.eth.BlockChain()
	if _, err := chain.SetCanonical(chain.GetBlockByHash(a.decided.header.Hash())); err != nil {
		return nil, err
	}
	a.setTip(a.decided)
	return &abci.ResponseCommit{}, nil
}
